"""Works out and checks the addresses of a server that is being installed, and those in its CA's folder."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from tidegate_admin.install.installation import Installation
from tidegate_admin.install.preflight import (
    UNCHANGED,
    all_interfaces,
    check_host,
    check_ports,
    check_resolves,
    listen_addresses,
)
from tidegate_admin.install.rollback import Rollback
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.install.server.record import ServerRecord
from tidegate_admin.install.server.settings import (
    BRIDGE,
    NODE,
    PORTS,
    READERS_LISTENER,
    Settings,
    container_settings,
    public_address,
)
from tidegate_admin.notices import Notice
from tidegate_admin.trust.ca.bridge_addresses import BridgeAddresses
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_runtime.address import Address, MqttUrl
from tidegate_runtime.enrolment.signing import host_name
from tidegate_wire.errors import ConfigError


def with_addresses(
    layout: ServerLayout, record: ServerRecord, given: Settings, port: int | None, *, is_moving: bool
) -> Settings:
    """Check the host, and add the settings that follow from the ports."""
    if record.outer_ports is None:
        check_resolves(record.hosts[0])
        return _with_shared_port(_with_known_ports(layout, given), record.hosts[0], port)
    for host in record.hosts:
        if str(host_name(host).value) in ("0.0.0.0", "::"):
            check_resolves(host)
    if port is not None:
        hint = "set TIDEGATE_SITE_PORT in .env, or the chart's value for it"
        raise ConfigError(f"--port can't publish a container's port; {UNCHANGED}", hint=hint)
    if not (is_moving and layout.record.exists()):
        return given
    outer = {
        name: {setting: value for setting, value in values.items() if "advertise" in setting}
        for name, values in container_settings(layout, record, NODE, BRIDGE).items()
        if layout.has_service(name)
    }
    return {name: {**outer.get(name, {}), **given.get(name, {})} for name in {*outer, *given}}


def bridge_addresses(record: ServerRecord, bridge: Mapping[str, Any]) -> tuple[Address, Address, Address | None]:
    """Return the addresses of the join listener, the uplink and the shared port."""
    host, inner = record.hosts[0], record.inner_host("bridge")
    join, uplink = (public_address(inner, bridge[setting], setting) for setting in ("join_listen", "listen"))
    shared = bridge["shared_listen"] and public_address(host, bridge["shared_listen"], "shared_listen")
    return join, uplink, Address.parse(bridge["shared_advertise"]) if shared and bridge["shared_advertise"] else shared


def about_former_port(before: ServerRecord, record: ServerRecord) -> list[Notice]:
    """Warn if the sites' outer port has changed."""
    if not (before.outer_ports and record.outer_ports) or before.outer_ports.sites == record.outer_ports.sites:
        return []
    text = f"sites that have joined still connect to port {before.outer_ports.sites}, so keep publishing that one too"
    return [Notice("warning", f"{text}; see `tidegate manual reference/compose`")]


def _with_known_ports(layout: ServerLayout, given: Settings) -> Settings:
    """Over a restored CA's folder, listen where its sites connect."""
    if layout.record.exists() or not CaFolder(layout.pki).bridge_addresses.exists():
        return given
    known = BridgeAddresses.read(layout.pki)
    addresses = {"listen": MqttUrl.parse(known.uplink).address, "join_listen": known.joins[0]}
    addresses |= {"shared_listen": known.shared} if known.shared else {}
    listens = {name: str(Address(all_interfaces(one.host), one.port)) for name, one in addresses.items()}
    return {**given, "bridge": {**listens, **given.get("bridge", {})}}


def known_readers_port(layout: ServerLayout) -> int | None:
    """Return the gateway's port for readers, or None if it is from before the CA's folder had that."""
    with suppress(ConfigError):
        return BridgeAddresses.read(layout.pki).readers_port
    return None if layout.record.exists() else PORTS[READERS_LISTENER]


def save_readers_port(
    layout: ServerLayout,
    services: Mapping[str, Installation],
    texts: Mapping[str, str],
    port: int | None,
    rollback: Rollback,
) -> None:
    """Added nodes get this port, and so does a server that is installed over a restored CA's folder."""
    if port is None:
        return
    node = dict(services["core"].parse(texts["core"])) if "core" in services else {}
    for entry in node.get("listeners", ()):
        if entry.startswith(f"{READERS_LISTENER}="):
            port = Address.parse(entry.rpartition("/")[2]).port
    if (known := BridgeAddresses.read(layout.pki)).readers_port != port:
        rollback.protect(CaFolder(layout.pki).bridge_addresses)
        replace(known, readers_port=port).write(layout.pki)


def _with_shared_port(given: Settings, host: str, port: int | None) -> Settings:
    if port is None:
        return given
    listen = str(Address(all_interfaces(host), port)) if port else ""
    return {**given, "bridge": {**given.get("bridge", {}), "shared_listen": listen}}


def knows_addresses(layout: ServerLayout, join: Address, uplink: Address, shared: Address | None) -> bool:
    """Whether the CA's folder already has these addresses."""
    with suppress(ConfigError):
        known = BridgeAddresses.read(layout.pki)
        return (known.joins[0], known.uplink, known.shared) == (join, f"mqtts://{uplink}", shared)
    return False


def check_addresses(
    record: ServerRecord, services: Mapping[str, Installation], texts: Mapping[str, str]
) -> dict[str, list[int]]:
    """Check the ports and the host, and return each component's public ports."""
    if outer := record.outer_ports:
        return {"core": [outer.operators, outer.readers], "bridge": [outer.sites]}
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
    check_host(record.hosts[0], *(address.port for address in used_by_this_machine))
    unlisted = ("metrics_listen", "shared_listen", "further_ports")
    return {
        name: [address.port for setting, address in addresses.items() if not setting.startswith(unlisted)]
        for name, addresses in listens.items()
    }
