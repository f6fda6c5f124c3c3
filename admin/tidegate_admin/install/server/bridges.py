"""Turns the number of a server's bridges into the settings of its first bridge."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from tidegate_admin.install.bridges.plan import check_count, ports_for
from tidegate_admin.install.preflight import UNCHANGED, listen_addresses
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.install.server.record import ServerRecord
from tidegate_admin.notices import Notice
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_runtime.enrolment.site_list import StoredSiteList
from tidegate_runtime.toml_text import with_values
from tidegate_wire.errors import ConfigError


def with_bridges(
    layout: ServerLayout, record: ServerRecord, texts: Mapping[str, str], given: Mapping[str, Any], bridges: int | None
) -> str:
    """Return the bridge's settings for so many bridges. Several turn `spread_sites` on, unless it has a value.

    `texts` are the settings of the server's components, and `given` is what the operator has set for the bridge.

    Raises:
        ConfigError: the number is impossible.
    """
    service, text = layout.installation("bridge"), texts["bridge"]
    ports = dict(service.parse(text))["further_ports"]
    if bridges is None and "further_ports" not in given:
        return text
    if bridges is not None and record.outer_ports:
        hint = "set TIDEGATE_BRIDGE_PORTS in .env, or the chart's value `bridges`"
        raise ConfigError(f"--bridges can't publish a container's ports; {UNCHANGED}", hint=hint)
    if bridges is not None and "further_ports" in given and bridges != 1 + len(ports):
        raise ConfigError(
            f"--bridges is {bridges}, but bridge.further_ports makes {1 + len(ports)} bridges; {UNCHANGED}",
            hint="give only one of them",
        )
    bridges = 1 + len(ports) if bridges is None else bridges
    check_count(bridges, elsewhere=_added_bridges(layout) if bridges > 1 else 0)
    listens = {name: listen_addresses(layout.installation(name), one) for name, one in texts.items()}
    taken = {address.port for addresses in listens.values() for address in addresses.values()}
    after = max(1_023, *(listens["bridge"][name].port for name in ("listen", "join_listen")))
    values: dict[str, Any] = {"further_ports": ports_for(bridges, ports, after=after, taken=taken) or None}
    if bridges > 1 and "spread_sites" not in service.parse(text).model_fields_set:
        values["spread_sites"] = True
    return with_values(text, values)


def about_spreading(bridge: Mapping[str, Any]) -> list[Notice]:
    """Warn if the further bridges would get no sites."""
    if bridge["spread_sites"] or not bridge["further_ports"]:
        return []
    return [Notice("warning", "spread_sites is false, so the further bridges get sites only when the first one fails")]


def _added_bridges(layout: ServerLayout) -> int:
    """Count the bridges that `server add` has named, as far as the CA's folder is here."""
    folder = CaFolder(layout.pki)
    with suppress(ConfigError):
        revoked = StoredSiteList(folder.site_list).revoked.until_s
        return sum(name.startswith("bridge-") and name not in revoked for name in folder.invitations())
    return 0
