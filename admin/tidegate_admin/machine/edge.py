"""Sets up the edge of a site that joins, and finds an installed edge's data."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from tidegate_admin.machine.doctor.checks import check_server, make_plan, proxy_in
from tidegate_admin.machine.doctor.findings import Verdict
from tidegate_admin.machine.identity import serial_number, site_name
from tidegate_admin.machine.installation import Installation
from tidegate_admin.machine.preflight import check_ports, check_resolves
from tidegate_admin.notices import Notice
from tidegate_admin.settings.loading import read_toml
from tidegate_admin.sites.enrolment import enrol, has_used, site_settings
from tidegate_edge.configuration.accounts import FILE_NAMES as ACCOUNT_FILES
from tidegate_edge.configuration.accounts import StoredAccounts
from tidegate_edge.devices.central_access import CentralAccess
from tidegate_runtime.address import Address, MqttUrl
from tidegate_runtime.enrolment.tokens import SiteToken
from tidegate_runtime.toml_text import with_values
from tidegate_wire.errors import ConfigError

_METRICS_LISTEN: Final = "127.0.0.1:9466"
"""The default `metrics_listen` of an edge that joins. `doctor` reads the edge's status there."""
_CLOCK_ERROR_S_MAX: Final = 1_800
"""Certificates are backdated by an hour, so a smaller error does no harm."""


def join_site(installation: Installation, token: str, given: Mapping[str, str], *, is_at_boot: bool = False) -> str:
    """Get the site's certificate, write the edge's settings and unit, and return the site's name.

    The settings, the host names and the ports are checked before the token is used. The service is not started.
    A machine that is a site already does not use a reusable token. At boot, a wrong clock is set to the bridge's.

    Raises:
        TidegateError, OSError: the site has not joined; this may be repeated with the same token.
    """
    parsed, files, defaults = SiteToken.parse(token), installation.state / "tls", {"metrics_listen": _METRICS_LISTEN}
    if (site := site_of(installation)) and (parsed.secret or (is_at_boot and has_used(token, files))):
        installation.install(installation.settings_with(given, defaults))
        return site
    own = site_settings(token, installation.on_machine(files))
    own["id"] = own["id"] or site_name(installation.root, by_serial=parsed.statement.by_serial)
    text = installation.settings_with({**given, **own}, defaults)
    settings = dict(installation.parse(text))
    proxy = proxy_in(settings)
    for address in () if proxy else (Address.parse(own["join"]), MqttUrl.parse(own["uplink"]).address):
        check_resolves(address.host)
    if not installation.is_image:
        check_ports(installation, text)
    joined = enrol(token, files, proxy, site=own["id"], serial=serial_number(installation.root))
    if is_at_boot and joined.time_s and installation.root == Path("/"):
        _correct_clock(joined.time_s)
    if joined.requires_login:
        _require_login(installation.from_here(settings["data_dir"]))
    installation.install(with_values(text, {"id": joined.site}))
    return joined.site


def site_of(installation: Installation) -> str | None:
    """Return the site that the machine has joined as. Raises `ConfigError` if its settings can't be read."""
    values = read_toml(installation.config).values if installation.config.exists() else {}
    return str(values["id"]) if "id" in values and (installation.state / "tls/site.crt").exists() else None


def _correct_clock(bridge_time_s: float) -> None:
    """With a wrong clock, the edge would reject the bridge's certificate. A site may have no time server."""
    if abs(time.time() - bridge_time_s) > _CLOCK_ERROR_S_MAX:
        with suppress(PermissionError):  # a container has its host's clock
            time.clock_settime(time.CLOCK_REALTIME, bridge_time_s)


def _require_login(data_dir: Path) -> None:
    """Keep anonymous devices out until the site's accounts have arrived."""
    files = [data_dir / name for name in ACCOUNT_FILES]
    if not any(map(Path.exists, files)):
        data_dir.mkdir(parents=True, exist_ok=True)
        StoredAccounts(CentralAccess(requires_login=True)).write(data_dir)
    for file in filter(Path.exists, files if os.geteuid() == 0 else ()):
        os.chown(file, data_dir.stat().st_uid, data_dir.stat().st_gid, follow_symlinks=False)


def check_uplink(installation: Installation) -> list[Notice]:
    """Warn if an installed edge can't use its uplink. That is no failure, because the edge stores events meanwhile."""
    plan = make_plan("edge", installation.settings().model_dump(mode="json"))
    found = check_server(plan, "uplink", plan.mqtt["uplink"])
    if found.verdict is not Verdict.FAILED:
        return []
    return [Notice("warning", f"the edge stores events, but can't forward them: {found.check}: {found.found}")]


def data_dir_of(config: Path) -> Path:
    """Return the data directory in an edge's settings file. Raises `ConfigError` if there is none."""
    named = read_toml(config).values.get("data_dir") if config.exists() else None
    if not isinstance(named, str):
        raise ConfigError(
            f"{config} does not exist, or does not set data_dir", hint="give the edge's --config or --data-dir"
        )
    return Path(named)
