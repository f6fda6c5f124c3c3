"""Implements `tidegate server install`: it checks first, then writes and starts everything, or else undoes it all."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

from tidegate_cli import pki
from tidegate_cli.bridge_client import BridgeClient
from tidegate_cli.configuration.loading import read_toml
from tidegate_cli.contexts import Context, ContextFile
from tidegate_cli.installation import Installation
from tidegate_cli.preflight import UNCHANGED, check_host, check_ports, check_resolves, listen_addresses
from tidegate_cli.rollback import Rollback
from tidegate_cli.server.kafka import check_kafka, copy_properties
from tidegate_cli.server.layout import ServerLayout
from tidegate_cli.server.settings import bridge_settings, node_settings, public_address
from tidegate_cli.server.switch import check_has_moved
from tidegate_cli.sites import SiteOffice
from tidegate_runtime.address import Address
from tidegate_runtime.files import read_text, replace_file
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.tls.identity import TlsIdentity, TlsTrust
from tidegate_wire.errors import ConfigError, RefusedError, UnreachableError

NODE, BRIDGE, ADMIN = "core-1", "bridge-1", "admin"
CORE_CONTEXT: Final = "core"
"""The context of the server's own node while the bridge uses Kafka."""
_CLUSTER_SETTINGS: Final = ("core", "core_nodes_file", "client_properties")
"""The bridge's settings that name its cluster."""
_SERVICE_DAYS: Final = 365
"""A node and a bridge renew their certificates. The operator's can't be renewed, so it lasts as long as the CA."""
_READY_TIMEOUT_S: Final = 90.0

Settings = Mapping[str, Mapping[str, Any]]
"""Settings by component."""


@dataclass(frozen=True, slots=True)
class ServerRecord:
    """The choices that are kept when the server is installed again."""

    hosts: list[str]
    """The names in the certificates. Sites and readers connect to the first."""
    uses_kafka: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Server:
    """An installed server."""

    host: str
    services: Sequence[Installation]
    public_ports: Mapping[str, Sequence[int]]
    """The ports that other machines connect to, by component."""
    is_new: bool
    uses_kafka: bool


def install_server(
    layout: ServerLayout,
    *,
    hosts: Sequence[str],
    client_properties: Path | None,
    given: Settings,
    report: Callable[[str], None],
    with_core: bool = False,
    use_core: bool = False,
) -> Server:
    """Install a server, or update and restart an installed one. The CA, the data and the settings are kept.

    `with_core` adds a core node to a server that uses Kafka. After a move, `use_core` switches the bridge to that node,
    and `client_properties` switches it to Kafka.

    Raises:
        TidegateError, OSError: the installation failed, and the machine is as it was before.
    """
    before, is_new = _record(layout, hosts, client_properties), not layout.record.exists()
    record = replace(before, uses_kafka=client_properties is not None or (before.uses_kafka and not use_core))
    switches = record != before
    host = record.hosts[0]
    check_resolves(host)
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
        texts = _settings_texts(layout, record, services, given, switches=switches)
        ports = _check_addresses(host, services, texts)
        bridge = dict(services["bridge"].parse(texts["bridge"]))
        join, uplink = (public_address(host, bridge[setting], setting) for setting in ("join_listen", "listen"))

        rollback.protect(layout.record)
        layout.record.parent.mkdir(parents=True, exist_ok=True)
        replace_file(layout.record, json.dumps(asdict(record)).encode(), mode=0o644)
        _provide_certificates(layout, record, rollback, report, has_node=has_node)
        if not services["bridge"].config.exists() or {"listen", "join_listen"} & given.get("bridge", {}).keys():
            rollback.protect(layout.pki / "sites.json")
            SiteOffice(layout.pki).open(join=str(join), uplink=f"mqtts://{uplink}")
        for name, service in services.items():
            rollback.install(service, texts[name])
        has_moved = is_new or switches or client_properties is not None or "listen" in given.get("core", {})
        _save_context(layout, record, ",".join(bridge["core"]), rollback, replaces=has_moved)
        if has_node and record.uses_kafka:
            _save_node_context(layout, rollback)
        if services["bridge"].has_systemd:
            for service in services.values():
                rollback.start(service)
                report(f"{service.unit.stem} is running, and starts at every boot")
            _wait_until_edges_are_admitted(layout, join, is_new=is_new, report=report)
    return Server(
        host=host, services=list(services.values()), public_ports=ports, is_new=is_new, uses_kafka=record.uses_kafka
    )


def _record(layout: ServerLayout, hosts: Sequence[str], client_properties: Path | None) -> ServerRecord:
    """Return what this server is, after checking that the options don't contradict what is installed."""
    hosts = list(dict.fromkeys(host.strip().strip("[]").removesuffix(".").lower() for host in hosts))
    if not layout.record.exists():
        _check_no_other_gateway(layout)
        if not hosts:
            raise ConfigError(
                "--host is missing: give the DNS name or IP address at which sites reach this server",
                hint="for example `sudo tidegate server install --host gw.example.com`",
            )
        return ServerRecord(hosts, uses_kafka=client_properties is not None)
    try:
        record = ServerRecord(**json.loads(read_text(layout.record)))
    except (ValueError, TypeError) as error:
        example = '{"hosts": ["gw.example.com"], "uses_kafka": false}'
        raise ConfigError(f"{layout.record} is damaged", hint=f"write it again, like this: {example}") from error
    if not set(hosts) <= set(record.hosts):
        raise ConfigError(
            f"this server is installed as {', '.join(record.hosts)}, and its certificates and sites depend on that "
            f"name; {UNCHANGED}",
            hint="leave out --host; to start again with another name, see docs/reference/server.md",
        )
    return record


def _node_login(layout: ServerLayout) -> Login:
    """Return the operator's login to the server's own core node."""
    if not layout.has_service("core"):
        raise ConfigError(
            f"this server has no core node; {UNCHANGED}",
            hint="add one with --with-core, and move the gateway there; see docs/how-to/move-cluster.md",
        )
    certificate, key, authorities = map(Path, layout.tls_settings(ADMIN).values())
    identity = TlsIdentity(certificate, key, authorities)
    return Login(identity=identity, core=str(dict(layout.installation("core").settings())["advertise"]))


def _check_no_other_gateway(layout: ServerLayout) -> None:
    """A second CA would lock out every site of a gateway that was set up in another way."""
    etc = layout.record.parent
    for file in (etc / "core.toml", etc / "bridge.toml", layout.tls / "authority.crt", layout.pki / "sites.json"):
        if file.exists():
            raise RefusedError(
                f"this machine already belongs to a gateway that `server install` did not create: it has {file}; "
                + UNCHANGED,
                hint="that gateway keeps working, and docs/how-to/upgrade.md shows how it uses the other commands; "
                "if the file is a leftover, move it away",
            )


def _settings_texts(
    layout: ServerLayout, record: ServerRecord, services: Mapping[str, Installation], given: Settings, *, switches: bool
) -> dict[str, str]:
    """Existing settings are kept, except the addresses that follow a port which `given` changes, or a switch."""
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
        texts[name] = service.settings_with({**following, **given.get(name, {})}, after[name])
    return texts


def _defaults(layout: ServerLayout, record: ServerRecord, chosen: Settings) -> dict[str, dict[str, str]]:
    host = record.hosts[0]
    bridge = bridge_settings(layout, BRIDGE, host, core=None, given=chosen["bridge"])
    if "core" not in chosen:
        return {"bridge": bridge}
    join = public_address(host, chosen["bridge"].get("join_listen", bridge["join_listen"]), "join_listen")
    node = node_settings(layout, NODE, host, node_id=1, join=str(join), given=chosen["core"])
    if not record.uses_kafka:
        bridge = bridge_settings(layout, BRIDGE, host, core=node["advertise"], given=chosen["bridge"])
    return {"core": node, "bridge": bridge}


def _check_addresses(host: str, services: Mapping[str, Installation], texts: Mapping[str, str]) -> dict[str, list[int]]:
    """Check the ports and the host, and return each component's public ports."""
    listens = {name: listen_addresses(service, texts[name]) for name, service in services.items()}
    users: dict[int, str] = {}
    for name, service in services.items():
        check_ports(service, texts[name], prefix=f"{name}.")
        for setting, address in listens[name].items():
            if address.port and (other := users.setdefault(address.port, f"{name}.{setting}")) != f"{name}.{setting}":
                raise ConfigError(f"{other} and {name}.{setting} both use port {address.port}; {UNCHANGED}")
    used_by_this_machine = [
        listens["bridge"]["join_listen"],
        *([listens["core"]["listen"]] if "core" in listens else []),
    ]
    check_host(host, *(address.port for address in used_by_this_machine))
    return {
        name: [address.port for setting, address in addresses.items() if setting != "metrics_listen"]
        for name, addresses in listens.items()
    }


def _provide_certificates(
    layout: ServerLayout, record: ServerRecord, rollback: Rollback, report: Callable[[str], None], *, has_node: bool
) -> None:
    """Create what is missing in the TLS folder. If nothing is missing, the CA's folder is not needed."""
    authority, site_authority = f"{pki.AUTHORITY}.crt", layout.site_authority
    rollback.protect(layout.pki, layout.tls)
    if not (layout.tls / authority).exists() and not (layout.pki / authority).exists():
        if (layout.record.parent / "bridge.toml").exists():
            raise ConfigError(
                f"{layout.tls / authority} is missing, and so is the CA's folder {layout.pki}",
                hint="restore one of them; a new CA would lock out every site",
            )
        pki.make_authority(layout.pki)
        report(f"created a certificate authority (CA) in {layout.pki}")
    files = [authority, site_authority.name]
    if not site_authority.exists():
        rollback.protect(layout.pki / site_authority.name, layout.pki / f"{site_authority.stem}.crt")
        pki.site_authority(layout.pki)
    roles = {NODE: "node", BRIDGE: "bridge", ADMIN: "admin"} if has_node else {BRIDGE: "bridge"}
    for name, role in roles.items():
        files += (pair := [f"{name}.key", f"{name}.crt"])
        if not any(all((folder / file).exists() for file in pair) for folder in (layout.tls, layout.pki)):
            rollback.protect(*(folder / file for file in pair for folder in (layout.tls, layout.pki)))
            for file in pair:  # half a pair is of no use
                (layout.tls / file).unlink(missing_ok=True)
                (layout.pki / file).unlink(missing_ok=True)
            hosts, days = ((), pki.AUTHORITY_DAYS) if role == "admin" else (record.hosts, _SERVICE_DAYS)
            pki.issue(layout.pki, name, hosts=hosts, days=days, role=role)
    layout.tls.mkdir(parents=True, exist_ok=True)
    for file in files:
        if not (layout.tls / file).exists():
            rollback.protect(layout.tls / file)
            mode = 0o644 if file.endswith(".crt") else 0o600
            replace_file(layout.tls / file, (layout.pki / file).read_bytes(), mode=mode)


def _save_context(layout: ServerLayout, record: ServerRecord, core: str, rollback: Rollback, *, replaces: bool) -> None:
    file, name = ContextFile.of_machine(layout.root), record.hosts[0]
    if replaces or name not in file.read().contexts:
        login = (
            {"client_properties": str(layout.client_properties)} if record.uses_kafka else layout.tls_settings(ADMIN)
        )
        rollback.protect(file.path)
        file.save(Context(name=name, core=core, login=login, ca_dir=layout.pki), use=True)


def _save_node_context(layout: ServerLayout, rollback: Rollback) -> None:
    file, core = ContextFile.of_machine(layout.root), _node_login(layout).core
    rollback.protect(file.path)
    file.save(Context(name=CORE_CONTEXT, core=core, login=layout.tls_settings(ADMIN), ca_dir=layout.pki), use=False)


def obstacle_to_edges(layout: ServerLayout, join: Address) -> str:
    """Wait for a bridge to admit edges. Return an empty text once it does, or else the reason why it does not.

    A bridge admits edges once it has read the site list, which shows that it reaches the core and may use it.
    """
    bridge = BridgeClient([join], TlsTrust(layout.tls / f"{pki.AUTHORITY}.crt").client_context(), pauses_s=())
    deadline_s = time.monotonic() + _READY_TIMEOUT_S
    while True:
        try:
            obstacle = str(bridge.ask({"ask": "status"})["closed"])
        except UnreachableError as error:
            obstacle = str(error)
        if not obstacle or time.monotonic() > deadline_s:
            return obstacle
        time.sleep(0.2)


def _wait_until_edges_are_admitted(
    layout: ServerLayout, join: Address, *, is_new: bool, report: Callable[[str], None]
) -> None:
    if not (obstacle := obstacle_to_edges(layout, join)):
        return
    message, hint = f"the bridge admits no edge: {obstacle}", "journalctl -u tidegate-bridge -u tidegate-core -n 40"
    if is_new:
        raise UnreachableError(message, hint=hint)
    report(f"warning: {message}; see {hint}")  # undoing an update would not bring back another machine
