"""The checks in their order, the quick ones first; each a name for the progress line, and what comes of it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from tidegate.doctor.accounts import judge_accounts
from tidegate.doctor.clock import judge_clock, measure_clock
from tidegate.doctor.data_dir import (
    DataDir,
    judge_data_dir,
    judge_file_system,
    judge_room,
    measure_data_dir,
)
from tidegate.doctor.findings import Finding, failed, skipped
from tidegate.doctor.limits import judge_memory, judge_open_files, measure_limits
from tidegate.doctor.mqtt import judge_mqtt, measure_mqtt
from tidegate.doctor.plan import Plan
from tidegate.doctor.ports import judge_port, measure_port
from tidegate.doctor.sync import judge_sync, measure_sync
from tidegate.doctor.tls import judge_exposure, judge_identity
from tidegate.doctor.versions import judge_versions, measure_versions
from tidegate_wire.address import Address, AddressError, MqttUrl
from tidegate_wire.errors import ConfigError, RefusedError
from tidegate_wire.tls import TlsIdentity


@dataclass(frozen=True, slots=True, kw_only=True)
class Check:
    """Something to look at."""

    doing: str
    """What happens meanwhile, for people who wait."""
    run: Callable[[], Sequence[Finding]]


def checks(plan: Plan) -> Iterator[Check]:
    """What there is to check, one after the other: a later check may need what an earlier one found."""
    yield Check(doing="looking at versions", run=lambda: [judge_versions(measure_versions(plan.part), plan.part)])
    yield Check(doing="asking the kernel", run=lambda: _kernel(plan))
    yield from _data_dir_checks(plan)
    if plan.tls is not None:
        identity = plan.tls
        yield Check(doing="reading the certificate", run=lambda: [judge_identity(identity)])
    if plan.password_file is not None or plan.acl_file is not None:
        yield Check(doing="reading device accounts", run=lambda: [judge_accounts(plan.password_file, plan.acl_file)])
    for setting, address in plan.listens.items():
        yield Check(doing=f"trying port {address}", run=lambda s=setting, a=address: _port(plan, s, a))  # type: ignore[misc] # bound now, not when it runs
    for setting, url in plan.mqtt.items():
        yield Check(doing=f"connecting to {url}", run=lambda s=setting, u=url: _mqtt(s, u, plan.tls))  # type: ignore[misc] # as above
    if plan.core is not None:
        core = plan.core
        yield Check(doing=f"asking the core at {core}", run=lambda: _core(core, plan))


def _kernel(plan: Plan) -> list[Finding]:
    limits = measure_limits()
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
        room = judge_room(data_dir, free_bytes_min=plan.free_bytes_min, backlog_bytes_max=plan.backlog_bytes_max)
        file_system = judge_file_system(data_dir)
        return [judge_data_dir(data_dir), room, *([] if file_system is None else [file_system])]

    def time_it() -> list[Finding]:
        data_dir = found[0]
        if data_dir.problem:
            return [skipped("disk sync", "the data directory can't be written")]
        nearest = next(place for place in (data_dir.path, *data_dir.path.parents) if place.exists())
        try:
            times = measure_sync(nearest, data_dir.mount)
        except OSError as error:
            return [failed("disk sync", f"{nearest}: {error.strerror}", "see dmesg, and smartctl -a of the disk")]
        return [judge_sync(times, data_dir.mount, part=plan.part)]

    yield Check(doing=f"looking at {path}", run=look)
    yield Check(doing=f"timing fdatasync in {path}", run=time_it)


def _port(plan: Plan, setting: str, address: Address) -> list[Finding]:
    found = [judge_port(measure_port(setting, address), part=plan.part or "")]
    # An edge has a port of its own for TLS; at the other devices may log in.
    is_guarded = plan.password_file is not None if plan.part == "edge" else plan.tls is not None
    exposure = None if is_guarded or setting != "listen" else judge_exposure(address, part=plan.part)
    return found if exposure is None else [*found, exposure]


def _mqtt(setting: str, url: MqttUrl, tls: TlsIdentity | None) -> list[Finding]:
    return [judge_mqtt(asyncio.run(measure_mqtt(url, tls)), name=setting)]


def _core(core: str, plan: Plan) -> list[Finding]:
    try:
        # Here, because it needs kio, which an edge does not have.
        from tidegate.doctor.core import judge_core, judge_core_address, measure_core  # noqa: PLC0415
    except ModuleNotFoundError as error:
        package = (error.name or "").partition(".")[0]
        if package.startswith("tidegate"):
            raise
        return [skipped(f"core {core}", f"the package {package} is not installed", "pip install 'tidegate[admin]'")]
    try:
        return judge_core(asyncio.run(measure_core(core, plan.login(), part=plan.part)))
    except (ConfigError, RefusedError) as error:
        return [failed(f"core {core}", str(error), error.hint or "docs/login.md has the settings", error.exit_code)]
    except AddressError as error:
        return [judge_core_address(core, str(error))]
