"""Sets up the edge of a site that joins, and finds an installed edge's data."""

import os
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from tidegate_admin.install import systemd
from tidegate_admin.install.container_edge.volume import ContainerEdge
from tidegate_admin.install.copied_card import NEXT_TLS, Owner, Step, next_step, put_aside
from tidegate_admin.install.identity import serial_number, site_name
from tidegate_admin.install.installation import Installation, holds_password
from tidegate_admin.install.join_settings import settings_to_send, with_inherited
from tidegate_admin.install.preflight import check_durable, check_ports, check_resolves
from tidegate_admin.notices import Notice
from tidegate_admin.observe.doctor.checks import check_server, make_plan, proxy_in
from tidegate_admin.observe.doctor.findings import CheckResult
from tidegate_admin.settings.image_files import EDGE_LISTENS, beneath_installed_edge, installed_file
from tidegate_admin.settings.loading import read_toml
from tidegate_admin.trust.enrolment import Enrolment, digest, enrol, site_settings
from tidegate_edge.configuration.accounts import FILE_NAMES as ACCOUNT_FILES
from tidegate_edge.configuration.accounts import StoredAccounts
from tidegate_edge.devices.central_access import CentralAccess
from tidegate_edge.devices.open_listeners import encode_record
from tidegate_edge.event_log.opening import may_exist
from tidegate_edge.event_log.recovery.backup import KEPT_OPEN_NAME
from tidegate_edge.uplink.clock_trust import OwnClock, lacks_hardware_clock, takes_bridge_time
from tidegate_runtime.address import Address, MqttUrl
from tidegate_runtime.enrolment.tokens import REPLACES, SiteToken
from tidegate_runtime.files import replace_file
from tidegate_runtime.kernel_clock import is_clock_synchronized
from tidegate_runtime.toml_text import with_values
from tidegate_wire.errors import ConfigError

_METRICS_LISTEN: Final = "127.0.0.1:9466"
"""The default `metrics_listen` of an edge that joins. `doctor` reads the edge's status there."""
_CLOCK_ERROR_S_MAX: Final = 1_800
"""Certificates are backdated by an hour, so a smaller error does no harm."""


def join_site(
    installation: Installation,
    token: str,
    given: Mapping[str, str],
    *,
    is_at_boot: bool = False,
    is_renamed: bool = False,
    notify: Callable[[Notice], None] = lambda _notice: None,
) -> str:
    """Get the site's certificate, write the edge's settings and unit, and return the site's name.

    The settings, the disk, the host names and the ports are checked before the token is used, and a replacement's
    ports after it. The service is not started. A machine that is a site already does not use a reusable token, but a
    copy of its SD card becomes a new site. At boot, a wrong clock is set to the bridge's. With `is_renamed`, the site
    takes the token's name, and the caller has sent its backlog.

    Raises:
        TidegateError, OSError: the site has not joined; this may be repeated with the same token.
    """
    container = installation if isinstance(installation, ContainerEdge) else None
    declared = container.site_for(token, given, is_renamed=is_renamed) if container else ""
    check_disk: Callable[[str], None] = container.check_durable if container else partial(check_durable, installation)
    has_ports = not (installation.is_image or container)  # otherwise the edge will run in another network
    defaults = {"metrics_listen": EDGE_LISTENS["metrics_listen"] if container else _METRICS_LISTEN}
    site, tls = site_of(installation), installation.state / "tls"
    step = Step.JOIN_AS_COPY if is_renamed else next_step(installation, site, token, is_at_boot=is_at_boot)
    if site and step is Step.NOTHING:
        text = installation.settings_with(given, defaults)
        check_disk(text)
        installation.install(text)
        return site
    own = site_settings(token, installation.on_machine(tls))
    own["id"] = (
        own["id"] or declared or site_name(installation.root, by_serial=SiteToken.parse(token).statement.by_serial)
    )
    before = dict(installation.settings()) if step is Step.JOIN_AS_COPY else {}
    if before and not is_renamed and before["default_stream"] == before["id"]:
        given = {"default_stream": "", **given}  # the first site's readers must not get this site's events
    text = installation.settings_with({**given, **own, "id": before.get("id", own["id"])}, defaults)
    settings = dict(installation.parse(with_values(text, {"id": own["id"]})))
    check_disk(text)
    proxy = proxy_in(settings)
    for address in () if proxy else (Address.parse(own["join"]), MqttUrl.parse(own["uplink"]).address):
        check_resolves(address.host)
    is_replacement = REPLACES in SiteToken.parse(token).statement.nonce
    if has_ports and not is_replacement:
        check_ports(installation, text)
    installation.link_state_to_its_disk()
    files = installation.state / NEXT_TLS if before else tls
    chosen = settings_to_send(container.with_outside_settings(text) if container else text, given, defaults)
    joined = enrol(token, files, proxy, site=own["id"], serial=serial_number(installation.root), settings=chosen)
    replace(Owner.this_machine(installation.root), token=digest(token), has_token_file=is_at_boot).write(files)
    text = with_values(text, {"id": joined.site})
    if site != joined.site:
        text = with_inherited(installation, text, joined.settings, chosen, notify)
    if has_ports and is_replacement:
        check_ports(installation, text, outcome="the token still works on this machine")
    if is_at_boot and joined.time_s and installation.root == Path("/"):
        _correct_clock(joined.time_s, is_synchronized=joined.is_time_synchronized)
    if before and before["id"] != joined.site:
        notify(_leave_site(installation, before["id"], text, is_renamed=is_renamed))
    _close_from_the_start(installation.from_here(settings["data_dir"]), joined, is_replacement=is_replacement)
    if before:
        files.rename(tls)
    installation.install(text)
    for notice in container.warnings() if container else ():
        notify(notice)
    return joined.site


def stop_edge(installation: Installation) -> None:
    """Stop the service until it is started again, or until the next boot."""
    if installation.has_systemd and installation.unit.exists():
        systemd.systemctl("stop", installation.unit.name)


def _leave_site(installation: Installation, site: str, settings_text: str, *, is_renamed: bool) -> Notice:
    stop_edge(installation)
    aside = installation.on_machine(put_aside(installation, site, is_renamed=is_renamed))
    if holds_password(settings_text):
        installation.config.chmod(0o600)
    replace_file(installation.config, settings_text.encode(), mode=0o600)
    if is_renamed:
        return Notice("note", f"{site} has sent its whole backlog; on the server, run `tidegate site remove {site}`")
    return Notice("note", f"this SD card was copied from {site}, whose events are kept in {aside} and are not sent")


def site_of(installation: Installation) -> str | None:
    """Return the site that the machine has joined as. Raises `ConfigError` if its settings can't be read."""
    values = read_toml(installation.config).values if installation.config.exists() else {}
    return str(values["id"]) if "id" in values and (installation.state / "tls/site.crt").exists() else None


def _correct_clock(bridge_time_s: float, *, is_synchronized: bool) -> None:
    """With a wrong clock, the edge would reject the bridge's certificate. A site may have no time server."""
    own = OwnClock(time.time(), is_synchronized=is_clock_synchronized(), is_unset=lacks_hardware_clock())
    is_off = abs(own.time_s - bridge_time_s) > _CLOCK_ERROR_S_MAX
    if is_off and takes_bridge_time(own, bridge_time_s, is_bridge_synchronized=is_synchronized):
        with suppress(PermissionError):  # a container has its host's clock
            time.clock_settime(time.CLOCK_REALTIME, bridge_time_s)


def _close_from_the_start(data_dir: Path, joined: Enrolment, *, is_replacement: bool) -> None:
    """Cover the two cases in which a login beyond loopback, which every new edge requires, is not enough.

    If the site has passwords, they apply to loopback too, also before they have arrived. And a backup of a replaced
    machine must not open this one, which may lack the old one's password file.
    """
    accounts, kept_open = [data_dir / name for name in ACCOUNT_FILES], data_dir / KEPT_OPEN_NAME
    if joined.requires_login and not any(map(Path.exists, accounts)):
        data_dir.mkdir(parents=True, exist_ok=True)
        StoredAccounts(CentralAccess(requires_login=True)).write(data_dir)
    if is_replacement and not may_exist(data_dir):
        data_dir.mkdir(parents=True, exist_ok=True)
        replace_file(kept_open, encode_record(set()), mode=0o600)
    give_to_service(data_dir, filter(os.path.exists, (*accounts, kept_open)))


def give_to_service(data_dir: Path, files: Iterable[Path]) -> None:
    """Give the files that root has created to the owner of the data directory, as whom the edge runs."""
    for file in files if os.geteuid() == 0 else ():
        os.chown(file, data_dir.stat().st_uid, data_dir.stat().st_gid, follow_symlinks=False)


def check_uplink(installation: Installation) -> list[Notice]:
    """Warn if an installed edge can't use its uplink. That is no failure, because the edge stores events meanwhile."""
    plan = make_plan("edge", installation.settings().model_dump(mode="json"))
    found = check_server(plan, "uplink", plan.mqtt["uplink"])
    if found.verdict is not CheckResult.FAILED:
        return []
    return [Notice("warning", f"the edge stores events, but can't forward them: {found.check}: {found.found}")]


def data_dir_of(config: Path) -> Path:
    """Return the data directory in an edge's settings file. Raises `ConfigError` if there is none."""
    if installed := installed_file("edge"):
        files = [*beneath_installed_edge(installed, config if config.exists() else None), read_toml(installed)]
    else:
        files = [read_toml(config)] if config.exists() else []
    named = next((one.values["data_dir"] for one in reversed(files) if "data_dir" in one.values), None)
    if not isinstance(named, str):
        raise ConfigError(
            f"{config} does not exist, or does not set data_dir", hint="give the edge's --config or --data-dir"
        )
    return Path(named)
