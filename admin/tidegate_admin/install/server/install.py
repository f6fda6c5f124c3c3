"""Implements `tidegate server install`: it checks first, then writes and starts everything, or else undoes it all."""

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any, Final

from tidegate_admin.fleet.desired.publishing import publish_folder
from tidegate_admin.fleet.sites.bridge_client import BridgeClient, NeedsOperatorError, decode_closed
from tidegate_admin.fleet.sites.registry import SiteRegistry
from tidegate_admin.install.installation import Installation
from tidegate_admin.install.preflight import (
    UNCHANGED,
)
from tidegate_admin.install.rollback import Rollback
from tidegate_admin.install.server.addresses import (
    about_former_port,
    bridge_addresses,
    check_addresses,
    known_readers_port,
    knows_addresses,
    save_readers_port,
    with_addresses,
)
from tidegate_admin.install.server.bridges import about_spreading, with_bridges
from tidegate_admin.install.server.hosts import HostChange, normalized, with_hosts
from tidegate_admin.install.server.kafka import check_kafka, copy_properties
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.install.server.new_cluster import check_has_data, give_up_cluster
from tidegate_admin.install.server.progress import CaCreated, OnProgress, ServiceStarted
from tidegate_admin.install.server.record import OuterPorts, ServerRecord
from tidegate_admin.install.server.settings import (
    ADMIN,
    BRIDGE,
    FORMER_READERS_PORT,
    NODE,
    Settings,
    bridge_settings,
    container_settings,
    node_settings,
    public_address,
)
from tidegate_admin.install.server.switch import check_has_moved
from tidegate_admin.notices import Notice
from tidegate_admin.recovery.lost_data import bridge_refusal
from tidegate_admin.settings.loading import read_toml
from tidegate_admin.trust.ca import authority as pki
from tidegate_admin.trust.ca.bridge_addresses import BridgeAddresses
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.contexts.store import Context, ContextFile
from tidegate_admin.trust.server.certificates import renew_expired
from tidegate_runtime.address import Address
from tidegate_runtime.enrolment.site_list import StoredSiteList
from tidegate_runtime.hints import as_root, log_hint
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.tls.identity import TlsIdentity, TlsTrust
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError, UnreachableError

CORE_CONTEXT: Final = "core"
"""The context of the server's own node while the bridge uses Kafka."""
_CLUSTER_SETTINGS: Final = ("core", "core_nodes_file", "client_properties")
"""The bridge's settings that name its cluster."""
_SITE_LISTENERS: Final = frozenset({"listen", "join_listen", "shared_listen", "shared_advertise"})
_SERVICE_DAYS: Final = 365
"""A node and a bridge renew their certificates. The operator's can't be renewed, so it lasts as long as the CA."""
_READY_TIMEOUT_S: Final = 90.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Server:
    """An installed server."""

    host: str
    services: Sequence[Installation]
    public_ports: Mapping[str, Sequence[int]]
    """The ports that other machines connect to, by component."""
    shared_port: int | None
    """The one port that new sites use, if there is one."""
    is_new: bool
    uses_kafka: bool
    notices: Sequence[Notice]
    further_ports: Sequence[int] = ()
    """The uplink ports of the bridges after the first."""


def install_server(
    layout: ServerLayout,
    *,
    hosts: Sequence[str],
    client_properties: Path | None,
    given: Settings,
    on_progress: OnProgress,
    with_core: bool = False,
    use_core: bool = False,
    port: int | None = None,
    new_cluster: bool = False,
    outer_ports: OuterPorts | None = None,
    switch_host: bool = False,
    bridges: int | None = None,
) -> Server:
    """Install a server, or update and restart an installed one. The CA, the data and the settings are kept.

    `with_core` adds a core node to a server that uses Kafka. After a move, `use_core` switches the bridge to that node,
    and `client_properties` switches it to Kafka. `port` is one port for all that sites need, and 0 removes it.
    `new_cluster` gives up a cluster that is lost. `outer_ports` are those of a gateway in containers.
    If one of `hosts` is new, or with `switch_host`, the first becomes the main name. `bridges` is how many bridges
    the server runs from now on.

    Raises:
        TidegateError, OSError: the installation failed, and the machine is as it was before. Only an update whose
            services run, but admit no edge, is kept, unless it changes the main name.
    """
    if use_core and client_properties is not None:
        raise ConfigError("--use-core and --client-properties name different clusters; give one of them")
    hosts = normalized(hosts)
    before, is_new = _record(layout, hosts, client_properties), not layout.record.exists()
    record = replace(before, uses_kafka=client_properties is not None or (before.uses_kafka and not use_core))
    switches, record = record != before, replace(record, outer_ports=outer_ports or record.outer_ports)
    record = with_hosts(layout, record, hosts, switch=switch_host)
    names, readers_port = HostChange(layout, before, record), known_readers_port(layout)
    given = with_addresses(layout, record, given, port, is_moving=record.outer_ports != before.outer_ports)
    has_node = with_core or not record.uses_kafka or layout.has_service("core")
    services = {name: layout.installation(name) for name in ("core", "bridge")[not has_node :]}
    if unknown := given.keys() - services.keys():
        raise ConfigError(f"--set: this server has no {min(unknown)}, only {' and '.join(services)}; {UNCHANGED}")
    if client_properties is not None:
        check_kafka(client_properties)
    if switches:
        check_has_moved(_node_login(layout) if client_properties is None else Login.from_properties(client_properties))

    with Rollback() as rollback:
        if client_properties is not None:  # the bridge's settings can't be checked without the copy
            copy_properties(client_properties, layout.client_properties, rollback)
        texts = _settings_texts(layout, record, services, given, names, switches=switches, bridges=bridges)
        lacks_data = _check_data(layout, record, services, texts, rollback, new_cluster=new_cluster)
        ports = check_addresses(record, services, texts)
        settings = {name: dict(service.parse(texts[name])) for name, service in services.items()}
        join, uplink, shared = bridge_addresses(record, settings["bridge"])

        rollback.protect(layout.record)
        replace(record, hosts=before.hosts).write(layout.record)  # after a power cut, new names still count as new
        _provide_certificates(layout, record, rollback, on_progress, has_node=has_node)
        names.apply(settings, rollback)
        notices = [*renew_expired(layout, rollback), *about_former_port(before, record)]
        is_moving = not services["bridge"].config.exists() or _SITE_LISTENERS & given.get("bridge", {}).keys()
        if is_moving and not knows_addresses(layout, join, uplink, shared):
            rollback.protect(CaFolder(layout.pki).bridge_addresses)
            SiteRegistry(layout.pki).open(join=str(join), uplink=f"mqtts://{uplink}", shared=shared)
        save_readers_port(layout, services, texts, readers_port, rollback)
        for name, service in services.items():
            rollback.install(service, texts[name])
        record.write(layout.record)
        has_moved = is_new or switches or client_properties is not None or "listen" in given.get("core", {})
        _save_context(layout, record, ",".join(settings["bridge"]["core"]), rollback, replaces=has_moved)
        if has_node and record.uses_kafka:
            _save_node_context(layout, rollback)
        is_restored = (is_new or lacks_data or new_cluster) and bool(CaFolder(layout.pki).sites_with_tokens())
        obstacle = None
        if _start(services, rollback, on_progress):
            obstacle = _admit_at_all_bridges(layout, join, notices, is_restored=is_restored)
        if obstacle and (is_new or names.moves):
            raise _not_admitting(layout, obstacle)
    if obstacle:  # undoing an update would not bring back another machine
        raise _not_admitting(layout, obstacle)
    return Server(
        host=record.hosts[0],
        services=list(services.values()),
        public_ports=ports,
        shared_port=shared.port if shared and not record.outer_ports else None,
        is_new=is_new,
        uses_kafka=record.uses_kafka,
        notices=[*notices, *names.restart_readers(), *names.notices(hosts), *about_spreading(settings["bridge"])],
        further_ports=settings["bridge"]["further_ports"],
    )


def _start(services: Mapping[str, Installation], rollback: Rollback, on_progress: OnProgress) -> bool:
    """Start the services, and return True, if they have a service manager."""
    if not services["bridge"].is_managed:
        return False
    for service in services.values():
        rollback.start(service)
        on_progress(ServiceStarted(service.unit.stem))
    return True


def _admit_at_all_bridges(
    layout: ServerLayout, join: Address, notices: list[Notice], *, is_restored: bool
) -> TidegateError | None:
    """Return the result of `admit_sites`. Raises `TidegateError` if only a further bridge does not work."""
    obstacle, service = admit_sites(layout, join, notices, is_restored=is_restored), layout.installation("bridge")
    if not obstacle and dict(service.settings())["further_ports"]:
        service.confirm_work()
    return obstacle


def _not_admitting(layout: ServerLayout, obstacle: TidegateError) -> TidegateError:
    hint = log_hint("bridge", "core", lines=40)
    return bridge_refusal(layout) or UnreachableError(f"the bridge admits no edge: {obstacle}", hint=hint)


def _record(layout: ServerLayout, hosts: list[str], client_properties: Path | None) -> ServerRecord:
    """Return the installed server's record, or that of a new server."""
    if not layout.record.exists():
        hosts = _check_no_other_gateway(layout, hosts)
        if not hosts:
            raise ConfigError(
                "--host is missing: give the DNS name or IP address at which sites reach this server",
                hint=f"for example `{as_root('tidegate server install --host gw.example.com')}`",
            )
        return ServerRecord(hosts, uses_kafka=client_properties is not None)
    return ServerRecord.read(layout.record)


def _node_login(layout: ServerLayout) -> Login:
    """Return the operator's login to the server's own core node."""
    if not layout.has_service("core"):
        raise ConfigError(
            f"this server has no core node; {UNCHANGED}",
            hint="add one with --with-core, and move the gateway there; see `tidegate manual operate/move`",
        )
    certificate, key, authorities = map(Path, layout.tls_settings(ADMIN).values())
    identity = TlsIdentity(certificate, key, authorities)
    return Login(identity=identity, core=str(dict(layout.installation("core").settings())["advertise"]))


def _check_no_other_gateway(layout: ServerLayout, hosts: list[str]) -> list[str]:
    """Return the server's names, which a restored CA's folder knows. A second CA would lock out every site."""
    folder = CaFolder(layout.pki)
    bridge = folder.issued(BRIDGE)
    is_restored = folder.bridge_addresses.exists() and all(file.exists() for file in bridge)
    signs = [layout.etc / "core.toml", layout.etc / "bridge.toml", layout.authorities]
    for file in signs if is_restored else (*signs, folder.bridge_addresses):
        if file.exists():
            raise RefusedError(
                f"this machine already belongs to a gateway that `server install` did not create: it has {file}; "
                + UNCHANGED,
                hint="that gateway keeps working, and `tidegate manual install/by-hand` shows how it uses the other "
                "commands; if the file is a leftover, move it away",
            )
    known = list(pki.read_certificates(bridge.certificate)[0].hosts) if is_restored else hosts
    if not set(hosts) <= set(known):
        raise ConfigError(
            f"the CA's folder {layout.pki} is that of the server {', '.join(known)}, and its sites connect to that "
            f"name; {UNCHANGED}",
            hint="give this machine that name, install without --host, and then add the new name; for a new gateway, "
            "move the folder away",
        )
    first = BridgeAddresses.read(layout.pki).site_join.host if is_restored else None
    return sorted(known, key=lambda host: host != first)


def _check_data(
    layout: ServerLayout,
    record: ServerRecord,
    services: Mapping[str, Installation],
    texts: Mapping[str, str],
    rollback: Rollback,
    *,
    new_cluster: bool,
) -> bool:
    """Return whether the server's node has no data. Only a new server, or `new_cluster`, may begin a cluster."""
    settings = {name: service.parse(texts[name]) for name, service in services.items()}
    if (is_new := not layout.record.exists()) or new_cluster:
        give_up_cluster(layout, settings, rollback, only_if_lost=not is_new and not record.uses_kafka)
    elif "core" in settings:
        check_has_data(layout, settings["core"])
    return "core" in settings and _check_empty_node(layout, dict(settings["core"]))


def _check_empty_node(layout: ServerLayout, settings: Mapping[str, Any]) -> bool:
    """Return whether the node has no data. Then it must not create a second cluster beside the nodes that joined."""
    if (settings["data_dir"] / "meta.json").exists():
        return False
    folder, voters_file = CaFolder(layout.pki), settings["voters_file"]
    revoked = StoredSiteList(folder.site_list).revoked.until_s
    others = [name for name in folder.issued_names() if name not in (NODE, *revoked) and folder.role_of(name) == "node"]
    if others and not settings["voters"] and not (voters_file and voters_file.exists()):
        raise RefusedError(
            f"this gateway also has the nodes {', '.join(others)}, and an empty node 1 would create a second cluster; "
            + UNCHANGED,
            hint="use `tidegate server restore`, or list all nodes with --set core.voters=1@HOST:9092,2@HOST:9092,...",
        )
    return True


def _settings_texts(
    layout: ServerLayout,
    record: ServerRecord,
    services: Mapping[str, Installation],
    given: Settings,
    names: HostChange,
    *,
    switches: bool,
    bridges: int | None,
) -> dict[str, str]:
    """Existing settings are kept, except the addresses that follow the main name, a changed port or a switch."""
    existing = {name: read_toml(one.config).values if one.config.exists() else {} for name, one in services.items()}
    before = _defaults(layout, record, existing)
    after = _defaults(layout, record, {name: {**existing[name], **given.get(name, {})} for name in services})
    texts = {}
    for name, service in services.items():
        following: dict[str, str | None] = {
            setting: value for setting, value in after[name].items() if value != before[name][setting]
        }
        if switches and name == "bridge":
            following |= {setting: after[name].get(setting) for setting in _CLUSTER_SETTINGS}
        texts[name] = service.settings_with({**names.settings(name), **following, **given.get(name, {})}, after[name])
    return texts | {"bridge": with_bridges(layout, record, texts, given.get("bridge", {}), bridges)}


def _defaults(layout: ServerLayout, record: ServerRecord, chosen: Settings) -> dict[str, dict[str, str]]:
    if record.outer_ports:
        return container_settings(layout, record, NODE, BRIDGE)
    host = record.hosts[0]
    bridge = bridge_settings(layout, BRIDGE, host, core=None, given=chosen["bridge"])
    if "core" not in chosen:
        return {"bridge": bridge}
    join = public_address(host, chosen["bridge"].get("join_listen", bridge["join_listen"]), "join_listen")
    port = known_readers_port(layout) or FORMER_READERS_PORT
    node = node_settings(layout, NODE, host, node_id=1, join=str(join), readers_port=port, given=chosen["core"])
    if not record.uses_kafka:
        bridge = bridge_settings(layout, BRIDGE, host, core=node["advertise"], given=chosen["bridge"])
    return {"core": node, "bridge": bridge}


def _provide_certificates(
    layout: ServerLayout, record: ServerRecord, rollback: Rollback, on_progress: OnProgress, *, has_node: bool
) -> None:
    """Create what is missing in the TLS folder. If nothing is missing, the CA's folder is not needed."""
    folder = CaFolder(layout.pki)
    rollback.protect(layout.pki, layout.tls)
    if not layout.authorities.exists() and not folder.ca.certificate.exists():
        if (layout.record.parent / "bridge.toml").exists():
            raise ConfigError(
                f"{layout.authorities} is missing, and so is the CA's folder {layout.pki}",
                hint="restore one of them; a new CA would lock out every site",
            )
        pki.make_authority(layout.pki)
        on_progress(CaCreated(layout.pki))
    originals = {layout.authorities: folder.ca.certificate, layout.site_authority: folder.site_ca.key}
    if not layout.site_authority.exists():
        rollback.protect(*folder.site_ca)
        pki.site_authority(layout.pki)
    roles = {NODE: "node", BRIDGE: "bridge", ADMIN: "admin"} if has_node else {BRIDGE: "bridge"}
    for name, role in roles.items():
        issued, own = folder.issued(name), layout.key_pair(name)
        originals |= {own.key: issued.key, own.certificate: issued.certificate}
        if not any(all(file.exists() for file in pair) for pair in (own, issued)):
            rollback.protect(*own, *issued)
            for file in (*own, *issued):  # half a pair is of no use
                file.unlink(missing_ok=True)
            hosts, days = ((), pki.AUTHORITY_DAYS) if role == "admin" else (record.certified_names, _SERVICE_DAYS)
            pki.issue(layout.pki, name, hosts=hosts, days=days, role=role)
    layout.tls.mkdir(parents=True, exist_ok=True)
    for copy, original in originals.items():
        if not copy.exists():
            rollback.protect(copy, layout.place_of(copy))
            layout.write(copy, original.read_bytes(), mode=0o644 if copy.suffix == ".crt" else 0o600)


def _save_context(layout: ServerLayout, record: ServerRecord, core: str, rollback: Rollback, *, replaces: bool) -> None:
    """The context keeps its name when the main name changes, because scripts use it."""
    saved = (file := ContextFile.of_machine(layout.root)).read().contexts
    name = next((host for host in record.hosts if host in saved and saved[host].uses_ca(layout.pki)), record.hosts[0])
    if replaces or name not in saved:
        login = (
            {"client_properties": str(layout.client_properties)} if record.uses_kafka else layout.tls_settings(ADMIN)
        )
        rollback.protect(file.path)
        file.save(Context(name=name, core=core, login=login, ca_dir=layout.pki), use=True)


def _save_node_context(layout: ServerLayout, rollback: Rollback) -> None:
    file, core = ContextFile.of_machine(layout.root), _node_login(layout).core
    rollback.protect(file.path)
    file.save(Context(name=CORE_CONTEXT, core=core, login=layout.tls_settings(ADMIN), ca_dir=layout.pki), use=False)


def obstacle_to_edges(
    layout: ServerLayout, join: Address, prepare: Callable[[], None] = lambda: None
) -> TidegateError | None:
    """Wait for a bridge to admit edges. Return None once it does, or else the reason why it does not.

    A bridge admits edges once it has read the site list, which shows that it reaches the core and may use it.
    `prepare` is called before each check, and may raise `TidegateError` while the core is starting.
    """
    bridge = BridgeClient([join], TlsTrust(layout.authorities).client_context(), pauses_s=())
    deadline_s = time.monotonic() + _READY_TIMEOUT_S
    obstacle: TidegateError | None
    while True:
        try:
            prepare()
            obstacle = decode_closed(bridge.ask({"ask": "status"}))
        except TidegateError as error:
            obstacle = error
        if not obstacle or isinstance(obstacle, NeedsOperatorError) or time.monotonic() > deadline_s:
            return obstacle
        time.sleep(0.2)


def admit_sites(
    layout: ServerLayout, join: Address, notices: list[Notice], *, is_restored: bool
) -> TidegateError | None:
    """Return `obstacle_to_edges`. With `is_restored`, the cluster gets the folder's site list and desired state."""
    obstacle = _with_site_list(layout, join, notices, is_restored=is_restored)
    if is_restored and not obstacle and layout.pki.is_dir():
        notices += publish_folder(layout.pki, everything=True)
    return obstacle


def _with_site_list(
    layout: ServerLayout, join: Address, notices: list[Notice], *, is_restored: bool
) -> TidegateError | None:
    folder = CaFolder(layout.pki)
    if not (is_restored and folder.has_ca):
        return obstacle_to_edges(layout, join)
    if not folder.ca.key.exists():
        text = "without the CA's key, the site list can't be synced; if a site has joined since the backup, the bridge "
        text += f"admits no site until you put the key at {folder.ca.key} and run `{as_root('tidegate site sync')}`"
        notices.append(Notice("warning", text))
        return obstacle_to_edges(layout, join)

    @cache
    def sync_once() -> None:
        SiteRegistry(layout.pki, bridges=[str(join)], pauses_s=()).sync(is_restored=True)

    return obstacle_to_edges(layout, join, sync_once)
