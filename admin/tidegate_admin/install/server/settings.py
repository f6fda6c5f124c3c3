"""Builds the default settings of a gateway's core nodes and bridges.

`given` holds settings that the operator chose. The addresses that others connect to follow the ports in it.
"""

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Final

from tidegate_admin.install.preflight import all_interfaces
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.install.server.record import ServerRecord
from tidegate_runtime.address import Address, AddressError
from tidegate_wire.errors import ConfigError

Settings = Mapping[str, Mapping[str, Any]]
"""Settings by component."""

NODE, BRIDGE, ADMIN = "core-1", "bridge-1", "admin"
READERS_LISTENER: Final = "readers"
"""The name of the core's listener at which readers log in with a password."""

SERVICES_LISTENER: Final = "services"
"""In containers, the gateway's own sinks and alarm service log in there instead."""

PORTS: Final = {"core": 9092, READERS_LISTENER: 9097, "uplink": 8883, "join": 8884}
FORMER_READERS_PORT: Final = 9094
"""The default up to version 0.3.0, which those gateways keep. It is also Alertmanager's cluster port."""
INNER_CORE: Final = f"core:{PORTS['core']}"
INNER_READERS: Final = "core:9098"
"""The addresses of the main listener and of `SERVICES_LISTENER`, as a gateway's containers see them."""
_NOTHING: Final[Mapping[str, Any]] = MappingProxyType({})


def node_settings(
    layout: ServerLayout,
    name: str,
    host: str,
    *,
    node_id: int,
    join: str,
    readers_port: int,
    given: Mapping[str, Any] = _NOTHING,
) -> dict[str, str]:
    """The settings of a core node that others reach at `host`, and that renews its certificate at `join`."""
    everywhere = all_interfaces(host)
    listen = Address(everywhere, PORTS["core"])
    listeners = f"{READERS_LISTENER}=sasl_ssl://{Address(everywhere, readers_port)}"
    chosen = given.get("listeners", listeners)
    entries = [entry.strip() for entry in (chosen.split(",") if isinstance(chosen, str) else chosen) if entry.strip()]
    advertised = (
        f"{listener}={public_address(host, address.rpartition('/')[2], 'listeners')}"
        for listener, _, address in (entry.partition("=") for entry in entries)
    )
    return {
        "node_id": str(node_id),
        "listen": str(listen),
        "advertise": str(public_address(host, given.get("listen", listen), "listen")),
        "listeners": listeners,
        "advertised_listeners": ",".join(advertised),
        "join": join,
        "voters_file": str(layout.root / "var/lib/tidegate/core-tls/voters.json"),
        "metrics_listen": "127.0.0.1:9103",
        **layout.tls_settings(name),
    }


def bridge_settings(
    layout: ServerLayout, name: str, host: str, *, core: str | None, given: Mapping[str, Any] = _NOTHING
) -> dict[str, str]:
    """The settings of a bridge that sites reach at `host`. Without `core`, it uses the saved client properties."""
    everywhere = all_interfaces(host)
    listen = Address(everywhere, PORTS["uplink"])
    nodes = {"core": str(core), "core_nodes_file": str(layout.root / "var/lib/tidegate/bridge/core-nodes.json")}
    return {
        "bridge_id": name,
        "listen": str(listen),
        "advertise": str(public_address(host, given.get("listen", listen), "listen")),
        "join_listen": str(Address(everywhere, PORTS["join"])),
        **(nodes if core else {"client_properties": str(layout.client_properties)}),
        "site_authority": str(layout.site_authority),
        "metrics_listen": "127.0.0.1:9102",
        **layout.tls_settings(name),
    }


def container_settings(layout: ServerLayout, record: ServerRecord, node: str, bridge: str) -> dict[str, dict[str, str]]:
    """The settings of both services in containers. The inner ports are fixed, and no name has to resolve yet.

    A Kafka client connects to the address that its listener advertises, so the outside has listeners of its own.
    """
    assert record.outer_ports is not None
    sites, readers, operators = (str(Address(record.hosts[0], port)) for port in record.outer_ports)
    listeners = {
        READERS_LISTENER: (f"sasl_ssl://0.0.0.0:{PORTS[READERS_LISTENER]}", readers),
        "operators": ("ssl://0.0.0.0:9093", operators),
        SERVICES_LISTENER: (f"sasl_ssl://0.0.0.0:{Address.parse(INNER_READERS).port}", INNER_READERS),
    }
    join, core = f"bridge:{PORTS['join']}", None if record.uses_kafka else INNER_CORE
    of_node = node_settings(layout, node, "127.0.0.1", node_id=1, join=join, readers_port=PORTS[READERS_LISTENER]) | {
        "advertise": INNER_CORE,
        "listeners": ",".join(f"{name}={inner}" for name, (inner, _) in listeners.items()),
        "advertised_listeners": ",".join(f"{name}={outer}" for name, (_, outer) in listeners.items()),
        "metrics_listen": "0.0.0.0:9103",
    }
    of_bridge = bridge_settings(layout, bridge, "127.0.0.1", core=core) | {
        "advertise": sites,
        "shared_listen": "0.0.0.0:8443",
        "shared_advertise": sites,
        "metrics_listen": "0.0.0.0:9102",
    }
    return {"core": of_node, "bridge": of_bridge}


def public_address(host: str, listen: object, setting: str) -> Address:
    """The address at which other machines reach a listener.

    Raises:
        ConfigError: `listen` is not HOST:PORT with a fixed port.
    """
    try:
        port = Address.parse(str(listen)).port
    except AddressError as error:
        raise ConfigError(f"{setting}: {error}") from error
    if not port:
        raise ConfigError(f"{setting}: a server needs a fixed port, not 0")
    return Address(host, port)
