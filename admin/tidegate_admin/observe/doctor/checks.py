"""Decides which checks apply to a component and its settings, and orders them with the quick ones first."""

import asyncio
import errno
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from tidegate_admin.extras import has_only_the_edge
from tidegate_admin.install.bridges.plan import FurtherBridge, further_bridges
from tidegate_admin.observe.doctor.data_dir import (
    DataDir,
    judge_data_dir,
    judge_file_system,
    judge_room,
    judge_sync,
    measure_data_dir,
    measure_sync,
)
from tidegate_admin.observe.doctor.findings import (
    EXIT_SETTINGS,
    EXIT_UNREACHABLE,
    CheckResult,
    Finding,
    failed,
    ok,
    skipped,
    warning,
)
from tidegate_admin.observe.doctor.machine import (
    MEMORY_BYTES_BASE,
    OPEN_FILES_BASE,
    judge_clock,
    judge_memory,
    judge_open_files,
    judge_versions,
    measure_clock,
    measure_limits,
    measure_versions,
)
from tidegate_admin.observe.doctor.mqtt import MqttAnswer, check_mqtt, measure_mqtt
from tidegate_admin.observe.doctor.other_container import other_container
from tidegate_admin.observe.doctor.ports import judge_port, measure_port
from tidegate_admin.observe.doctor.running import judge_card, judge_running, measure_running
from tidegate_admin.observe.doctor.service import Service, running_service
from tidegate_admin.observe.doctor.site_list import check_against_folder, check_at_bridge, check_own_gateway
from tidegate_admin.observe.doctor.start import (
    judge_accounts,
    judge_config_mode,
    judge_lost_cluster,
    judge_name,
    judge_owner,
    judge_service,
)
from tidegate_admin.observe.doctor.tls import judge_exposure, judge_identity
from tidegate_admin.service_names import ServiceName
from tidegate_runtime.address import Address, AddressError, MqttUrl
from tidegate_runtime.causes import VOLATILE_STORAGE
from tidegate_runtime.container import is_container
from tidegate_runtime.enrolment import ask
from tidegate_runtime.hints import log_hint
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.proxy import ProxyUrl
from tidegate_runtime.tls.identity import TlsIdentity, TlsTrust
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError
from tidegate_wire.extras import install_command
from tidegate_wire.uplink.topics import client_id
lazy from tidegate_admin.observe.doctor.core import judge_core, judge_core_address, measure_core
lazy from tidegate_edge.configuration.accounts import StoredAccounts
lazy from tidegate_edge.event_log.settings import LogSettings
lazy from tidegate_edge.former_defaults import describe_site_commits
lazy from tidegate_edge.memory import peak_bytes
lazy from tidegate_edge.settings import EdgeSettings
lazy from tidegate_edge.uplink.known_bridges import KnownBridges

# What to check, derived from a component's settings and the command's options.


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """What to check. Anything that is empty or None is skipped."""

    component: str | None
    """None if no component was named."""
    settings: Mapping[str, Any]
    config: Path | None
    data_dir: Path | None
    listens: Mapping[str, Address]
    """The addresses to listen on, by setting name."""
    mqtt: Mapping[str, MqttUrl]
    """The MQTT servers to connect to, by setting name."""
    proxy: ProxyUrl | None = None
    tls: TlsIdentity | None
    password_file: Path | None
    acl_file: Path | None
    core: str | None
    login: Callable[[], Login] = Login
    """Builds the login for the core; may raise ConfigError."""
    free_bytes_min: int
    backlog_bytes_max: int | None
    open_files: int
    memory_bytes: int


def make_plan(component: str | None, settings: Mapping[str, Any], config: Path | None = None) -> Plan:
    """Build the plan for a component with these settings.

    Invalid addresses are left for the settings check to report.
    """
    core = settings.get("core")
    backlog = settings.get("backlog_bytes_max")
    mqtt = {name: _mqtt_url(settings.get(name)) for name in ("uplink", "broker")}
    targets = settings.get("target") if isinstance(settings.get("target"), list) else []
    mqtt |= {f"target {number}": _mqtt_url(target) for number, target in enumerate(targets or [], start=1)}
    names = ("listen", "tls_listen", "listen_ws", "listen_wss", "join_listen", "shared_listen", "metrics_listen")
    listens = {name: _address(settings.get(name)) for name in names}
    further = settings.get("listeners")
    for number, one in enumerate(further if isinstance(further, list) else []):  # an edge's tables, a core's URLs
        text = one.get("listen") if isinstance(one, dict) else str(one).partition("://")[2]
        listens[f"listeners[{number}]"] = _address(text)
    for bridge in (bridges := _further_bridges(settings)):
        listens[f"further_ports[{bridge.number - 2}]"] = bridge.listen
        listens[f"metrics_listen[{bridge.number}]"] = bridge.metrics_listen
    return Plan(
        component=component,
        settings=settings,
        config=config,
        data_dir=_path(settings, "data_dir"),
        listens={name: address for name, address in listens.items() if address is not None},
        mqtt={name: address for name, address in mqtt.items() if address is not None},
        proxy=proxy_in(settings),
        tls=_identity(settings),
        password_file=_path(settings, "password_file"),
        acl_file=_path(settings, "acl_file"),
        core=",".join(map(str, core)) if isinstance(core, list) else core,
        login=partial(Login.from_settings, settings, _identity(settings)),
        free_bytes_min=_number(settings, "disk_free_bytes_min"),
        backlog_bytes_max=backlog if isinstance(backlog, int) else None,
        open_files=OPEN_FILES_BASE + _number(settings, "connections_max") + _number(settings, "devices"),
        memory_bytes=_memory_bytes(component, settings) * (1 + len(bridges)),
    )


def _further_bridges(settings: Mapping[str, Any]) -> list[FurtherBridge]:
    try:
        return further_bridges(settings)
    except ValueError, TypeError:
        return []


def proxy_in(settings: Mapping[str, Any]) -> ProxyUrl | None:
    """Return the proxy in an edge's settings, or None if there is no valid one."""
    try:
        return ProxyUrl.parse(str(settings.get("proxy")))
    except AddressError:
        return None


def _memory_bytes(component: str | None, settings: Mapping[str, Any]) -> int:
    if component == "edge":
        with suppress(ModuleNotFoundError):  # the check of the settings reports that
            return peak_bytes({name: value for name, value in settings.items() if isinstance(value, int)})
    return MEMORY_BYTES_BASE + _number(settings, "memory_bytes_max") + _number(settings, "in_flight_bytes_max")


def _path(settings: Mapping[str, Any], name: str) -> Path | None:
    value = settings.get(name)
    return Path(value) if isinstance(value, str) else None


def _identity(settings: Mapping[str, Any]) -> TlsIdentity | None:
    certificate, key, authorities = (_path(settings, f"tls_{name}") for name in ("certificate", "key", "authorities"))
    return TlsIdentity(certificate, key, authorities) if certificate and key and authorities else None


def _number(settings: Mapping[str, Any], name: str) -> int:
    value = settings.get(name)
    return value if isinstance(value, int) else 0


def _address(text: Any) -> Address | None:
    try:
        return Address.parse(text) if isinstance(text, str) else None
    except AddressError:
        return None


def _mqtt_url(text: Any) -> MqttUrl | None:
    try:
        return MqttUrl.parse(text) if isinstance(text, str) else None
    except AddressError:
        return None


_UNUSABLE: Final = "not tried, because the certificate failed its check"


@dataclass(frozen=True, slots=True, kw_only=True)
class Check:
    """One step of the examination."""

    doing: str
    """The progress line that is shown while the check runs."""
    run: Callable[[], Sequence[Finding]]


def checks(plan: Plan, *, asks_running: bool = True) -> Iterator[Check]:
    """Yield the checks in order. A later check may depend on what an earlier one found."""
    yield Check(
        doing="checking versions", run=lambda: [judge_versions(measure_versions(plan.component), plan.component)]
    )
    yield Check(doing="checking the clock and limits", run=lambda: _kernel(plan))
    if (service := running_service(plan.component, plan.config)) and service.is_foreign:
        yield Check(doing=f"asking {service.unit}", run=partial(_from_outside, plan, service))
        return
    yield from _data_dir_checks(plan)
    if plan.component is not None and plan.config is not None:
        yield Check(doing="reading the settings file", run=partial(judge_config_mode, plan.component, plan.config))
        if not is_container():
            yield Check(
                doing="reading the unit", run=partial(judge_service, plan.component, plan.config, plan.settings)
            )
    if plan.tls is not None:
        yield Check(doing="reading the certificate", run=partial(_certificate, plan, plan.tls))
    if plan.password_file is not None or plan.acl_file is not None:
        yield Check(doing="reading device accounts", run=lambda: [judge_accounts(plan.password_file, plan.acl_file)])
    if plan.component == "edge" and plan.data_dir is not None:
        yield Check(doing="reading central accounts", run=partial(_central_accounts, plan))
    for setting, address in () if other_container(plan.component, plan.config) else plan.listens.items():
        yield Check(doing=f"trying port {address}", run=partial(_port, plan, setting, address))
    yield Check(doing="connecting", run=partial(_connections, plan, asks_running=asks_running))


def _from_outside(plan: Plan, service: Service) -> list[Finding]:
    """Check what a user can see who may not read the service's data and keys."""
    ports = (measure_port(setting, address) for setting, address in plan.listens.items())
    return [
        *(judge_port(state, component=plan.component or "", service=service) for state in ports),
        *_running(replace(plan, data_dir=None), uplink_answers=True),
        skipped("data and connections", f"only root and {service.unit} may read its files", "run doctor with sudo"),
    ]


def _kernel(plan: Plan) -> list[Finding]:
    if container := other_container(plan.component, plan.config):
        return [judge_clock(measure_clock()), container.judge_limits()]
    service = running_service(plan.component, plan.config)
    limits = measure_limits() if service is None else service.limits()
    return [
        judge_clock(measure_clock()),
        judge_open_files(limits, needed=plan.open_files),
        judge_memory(limits, needed_bytes=plan.memory_bytes),
    ]


def _data_dir_checks(plan: Plan) -> Iterator[Check]:
    if plan.data_dir is None:
        return
    path = plan.data_dir
    found: list[DataDir] = []

    def look() -> list[Finding]:
        data_dir = measure_data_dir(path)
        found.append(data_dir)
        is_of_core = plan.component == "core"
        room = judge_room(
            data_dir,
            free_bytes_min=plan.free_bytes_min,
            backlog_bytes_max=plan.backlog_bytes_max,
            is_of_core=is_of_core,
        )
        must_last = plan.component == "edge" and not plan.settings.get("allow_volatile_storage")
        file_system = judge_file_system(data_dir, must_last=must_last)
        foreign = None if data_dir.problem else judge_owner(plan.component, path, plan.settings, plan.config)
        writable = foreign or judge_data_dir(data_dir, is_of_core=is_of_core)
        return [writable, room, *([] if file_system is None else [file_system])]

    def time_it() -> list[Finding]:
        data_dir = found[0]
        if data_dir.problem:
            return [skipped("disk sync", "the data directory can't be written")]
        nearest = next(place for place in (data_dir.path, *data_dir.path.parents) if place.exists())
        try:
            times = measure_sync(nearest, data_dir.mount)
        except OSError as error:
            return [failed("disk sync", f"{nearest}: {error.strerror}", "see dmesg, and smartctl -a of the disk")]
        return [judge_sync(times, data_dir.mount, component=plan.component)]

    yield Check(doing=f"checking {path}", run=look)
    yield Check(doing=f"timing fdatasync in {path}", run=time_it)


def _stored_accounts(plan: Plan) -> StoredAccounts | None:
    """Read an edge's central accounts; None if it takes none, or if this user can't read its data."""
    if plan.data_dir is None or plan.settings.get("central_accounts") is False or not os.access(plan.data_dir, os.X_OK):
        return None
    try:
        return StoredAccounts.read(plan.data_dir)
    except ModuleNotFoundError:  # the version check has reported it
        return None


def _central_accounts(plan: Plan) -> list[Finding]:
    if (stored := _stored_accounts(plan)) is None or not stored.access.is_in_use:
        return []
    if stored.damage:
        remedy = f"run `tidegate device sync {plan.settings.get('id', 'SITE')}` on the gateway"
        return [failed("central accounts", f"their devices can't log in, because {stored.damage}", remedy)]
    if not stored.access.users:
        return [ok("central accounts", "none so far; the edge gets them from the gateway while it is connected")]
    return [ok("central accounts", f"{len(stored.access.users):,} from `tidegate device`")]


def _port(plan: Plan, setting: str, address: Address) -> list[Finding]:
    service = running_service(plan.component, plan.config)
    found = [judge_port(measure_port(setting, address), component=plan.component or "", service=service)]
    is_guarded = plan.component == "edge" or plan.tls is not None  # beyond loopback, an edge requires a login
    exposure = None if is_guarded or setting != "listen" else judge_exposure(address)
    return found if exposure is None else [*found, exposure]


def _certificate(plan: Plan, identity: TlsIdentity) -> list[Finding]:
    found = judge_identity(identity, renews_itself=bool(plan.settings.get("join")))
    name = None if found.verdict is CheckResult.FAILED else judge_name(plan.component, identity, plan.settings)
    if name is not None and (uplink := plan.mqtt.get("uplink")):
        as_another_edge = asyncio.run(measure_mqtt(uplink, identity, prefix=client_id(""), proxy=plan.proxy))
        if as_another_edge.answer is MqttAnswer.ACCEPTED:  # a third-party broker, which ignores the name
            return [found]
    return [found] if name is None else [found, name]


def _connections(plan: Plan, *, asks_running: bool) -> list[Finding]:
    """Check the connections. None is tried with a certificate that has failed, so one cause gives one finding."""
    is_unusable = plan.tls is not None and judge_identity(plan.tls).verdict is CheckResult.FAILED
    found = [
        skipped(f"{setting} {url.address}", _UNUSABLE)
        if is_unusable and url.is_tls
        else check_server(plan, setting, url)
        for setting, url in plan.mqtt.items()
    ]
    if plan.core is not None:
        about_core = [skipped(f"core {plan.core}", _UNUSABLE)] if is_unusable else _core(plan.core, plan)
        is_answered = all(one.verdict in (CheckResult.OK, CheckResult.WARNING) for one in about_core)
        if lost := judge_lost_cluster(plan.core, answers=is_answered):  # the cause takes the place of its symptoms
            return [*found, lost]
        found += about_core
    answers = all(one.verdict in (CheckResult.OK, CheckResult.WARNING) for one in found)
    if answers and plan.tls is not None and plan.settings.get("join"):
        found.append(_join(_join_address(plan), plan.tls, plan.proxy))
    if answers and plan.component is None:
        found += check_against_folder(Path("pki")) or check_own_gateway(plan.core)
    if asks_running and plan.tls is not None and "join_listen" in plan.listens:
        listen, container = plan.listens["join_listen"], other_container(plan.component, plan.config)
        found += check_at_bridge(container.address_of(listen) if container else listen, plan.tls)
    return found + _running(plan, uplink_answers=answers) if asks_running else found


def check_server(plan: Plan, setting: str, url: MqttUrl) -> Finding:
    """Connect to one of the plan's MQTT servers, with the component's certificates."""
    authorities = plan.settings.get("tls_authorities")
    tls = plan.tls or TlsTrust(Path(str(authorities)) if authorities else None)
    try:
        return check_mqtt(url, tls, name=setting, proxy=plan.proxy)
    except ConfigError as error:
        return failed(f"{setting} {url.address}", str(error), "see tls_authorities", error.exit_code)


def _join_address(plan: Plan) -> str:
    """Return the address at which the component renews its certificate."""
    join, uplink = _address(plan.settings["join"]), _mqtt_url(plan.settings.get("uplink"))
    if join is not None and uplink is not None:
        with suppress(ModuleNotFoundError):  # the version check has reported it
            return str(KnownBridges(plan.data_dir, uplink.address).join_for(join))
    return str(plan.settings["join"])


def _join(address: str, identity: TlsIdentity, proxy: ProxyUrl | None) -> Finding:
    try:
        asyncio.run(ask(Address.parse(address), identity.client_context(), {"ask": "check"}, proxy))
    except (TidegateError, AddressError) as error:
        return warning(f"join {address}", f"the certificate can't be renewed: {error}", getattr(error, "hint", ""))
    return ok(f"join {address}", "answers")


def _running(plan: Plan, *, uplink_answers: bool) -> list[Finding]:
    listen = plan.listens.get("metrics_listen")
    if container := other_container(plan.component, plan.config):
        found = list(container.judge(listen, uplink_answers=uplink_answers))
        if found[0].verdict is CheckResult.OK:
            found += _running_further(plan, container.address_of, uplink_answers=uplink_answers)
        return found
    running, found = None, []
    if listen is not None and measure_port("metrics_listen", listen).error == errno.EADDRINUSE:
        running = measure_running(listen)
    if running is not None:
        checked = () if plan.data_dir is None else (VOLATILE_STORAGE,)
        name = str(ServiceName.of_config(plan.component or "", plan.config))
        found = list(judge_running(running, component=name, uplink_answers=uplink_answers, checked=checked))
        found += _running_further(plan, lambda address: address, uplink_answers=uplink_answers)
    elif plan.component == "edge":
        found = [skipped("link", "daily traffic is reported only by a running edge that has metrics_listen")]
    if plan.component == "edge" and plan.data_dir is not None:
        with suppress(ValueError):  # another check reports wrong settings
            log = LogSettings.model_validate({**plan.settings, "data_dir": plan.data_dir})
            found += judge_card(running, budget_gb_day=log.write_budget_gb_day, card_bytes=log.card_bytes())
            own = {name: value for name, value in plan.settings.items() if name in EdgeSettings.model_fields}
            edge = EdgeSettings.model_validate(own)
            found.append(ok("commits", describe_site_commits(edge)))
    return found


def _running_further(plan: Plan, reached: Callable[[Address], Address], *, uplink_answers: bool) -> Iterator[Finding]:
    """Check the further bridges of a bridge that runs."""
    log = log_hint("bridge", lines=40)
    for bridge in _further_bridges(plan.settings):
        name = bridge.name(str(plan.settings.get("bridge_id") or "bridge"))
        if running := bridge.metrics_listen and measure_running(reached(bridge.metrics_listen)):
            findings = judge_running(running, component=name, uplink_answers=uplink_answers, log=log)
            yield from (one for one in findings if one.check == f"running {name}")
        else:
            yield failed(f"running {name}", f"it does not answer at {bridge.metrics_listen}", log, EXIT_UNREACHABLE)


def _core(core: str, plan: Plan) -> list[Finding]:
    try:
        return judge_core(asyncio.run(measure_core(core, plan.login(), component=plan.component)))
    except ModuleNotFoundError as error:  # an edge has no kio
        package = (error.name or "").partition(".")[0]
        missing, remedy = f"the package {package} is not installed", install_command("admin,pki")
        if has_only_the_edge():
            missing = "this machine has only the edge"
        elif package.startswith("tidegate"):
            raise
        if plan.component == "edge":  # an edge does not talk to the core, so its installation is complete
            return [skipped(f"core {core}", missing, remedy)]
        return [failed(f"core {core}", f"it can't be checked, because {missing}", remedy, EXIT_SETTINGS)]
    except (ConfigError, RefusedError) as error:
        return [
            failed(
                f"core {core}",
                str(error),
                error.hint or "`tidegate manual reference/apache-kafka#topic-settings` has the settings",
                error.exit_code,
            )
        ]
    except AddressError as error:
        return [judge_core_address(core, str(error))]
