"""Handles `tidegate site upgrade` in the edge: connects `UpgradeProgress` to commands, disk and installer."""

import asyncio
import json
import os
import shutil
import time
from dataclasses import asdict, replace
from functools import partial
from importlib.metadata import version
from typing import Final

import structlog

from tidegate_edge.agent import Agent
from tidegate_edge.commands.downlink import Handler
from tidegate_edge.configuration.accounts import CentralAccounts
from tidegate_edge.configuration.desired import DesiredConfiguration
from tidegate_edge.settings import EdgeSettings
from tidegate_edge.trial.rules import EdgeHealth
from tidegate_edge.trial.vitals import Vitals
from tidegate_edge.upgrade import installer
from tidegate_edge.upgrade.formats import READS, check_downgrade_is_safe, check_rollback_is_safe
from tidegate_edge.upgrade.installer import Phase, Request, State, known_fields
from tidegate_edge.upgrade.progress import Record, UpgradeProgress
from tidegate_runtime.container import is_container
from tidegate_runtime.files import replace_file
from tidegate_runtime.volatile_storage import why_writes_vanish
from tidegate_wire.errors import RefusedError
from tidegate_wire.uplink.commands import Command
from tidegate_wire.uplink.diagnostics import DOCTOR_HANDLER, LOGS_HANDLER, without_secrets
from tidegate_wire.uplink.json_fields import UplinkMessageError
from tidegate_wire.uplink.upgrade import (
    METERED,
    NOT_SET_UP,
    REASON_LENGTH_MAX,
    UPGRADE_HANDLER,
    UpgradeReport,
    UpgradeRequest,
    UpgradeState,
)

FILE_NAME: Final = "upgrade.json"
LOOK_INTERVAL_S: Final = 1.0
IN_CONTAINER: Final = "it runs in a container; start the new image with the same volume"

log = structlog.get_logger()


class RemoteUpgrades:
    """The upgrades of one process. Create it before anything writes to the data directory.

    Raises:
        RefusedError: this version is on trial, and would write what the previous version can't read.
    """

    def __init__(self, settings: EdgeSettings, configuration: DesiredConfiguration, accounts: CentralAccounts) -> None:
        self._path, self._configuration, self._accounts = settings.data_dir / FILE_NAME, configuration, accounts
        # Another edge on the same machine is not the one that the installer watches.
        self._is_the_service = os.environ.get("STATE_DIRECTORY", "").split(":")[0] == str(installer.REQUEST.parent)
        self._installer = State.read() if self._is_the_service else State()
        try:
            self._saved = Record(**known_fields(Record(), json.loads(self._path.read_bytes())))
        except OSError, ValueError:
            self._saved = Record()
        if self._installer.may_roll_back:
            check_rollback_is_safe(self._saved.formats)
        self._progress = UpgradeProgress(version("tidegate"), READS, self._saved)
        self._lock, self._wake = asyncio.Lock(), asyncio.Event()
        self._disk_trouble = ""

    def introduce(self, agent: Agent, settings: EdgeSettings) -> None:
        """Prepare an agent that has all its other handlers. Those that may write wait for the end of a trial."""
        for name in agent.handlers.keys() - {DOCTOR_HANDLER, LOGS_HANDLER}:
            agent.handlers[name] = partial(self._after_trial, agent.handlers[name])
        agent.handlers[UPGRADE_HANDLER] = partial(self._handle, settings)
        agent.upgrade_state = self._report

    async def accompany(self, vitals: Vitals) -> None:
        """Run beside a started agent, until cancelled."""
        self._progress.trial = vitals.trial
        while True:
            self._wake.clear()
            if self._is_the_service:
                async with self._lock:
                    await self._step(self._health(vitals), vitals.settings)
            is_working = self._installer.is_open or self._installer.phase == Phase.DOWNLOADING
            if self._is_the_service and (is_working or self._progress.record.is_active):
                await asyncio.sleep(LOOK_INTERVAL_S)
            else:
                await self._wake.wait()

    async def _step(self, health: EdgeHealth, settings: EdgeSettings) -> None:
        # The installer writes its state before it removes a request, so they are read in the other order.
        is_pending, self._installer, room_bytes = await asyncio.to_thread(
            lambda: (installer.REQUEST.exists(), State.read(), _room_bytes(settings))
        )
        before, health = self._progress.record, replace(health, room_bytes=room_bytes)
        step = self._progress.step(time.monotonic(), self._installer, health, is_pending=is_pending)
        request = Request(step, self._installer.version)
        if step == "download":
            proxy = settings.proxy_url.secret_text if settings.proxy_url else ""
            request = Request(step, self._progress.record.version, settings.uplink_bytes_per_s_max, proxy)
        try:
            if step == "install":  # the next version needs the record
                await self._save()
            if step:
                await asyncio.to_thread(replace_file, installer.REQUEST, request.encode(), mode=0o600)
            await self._save()
            self._disk_trouble = ""
        except OSError as error:
            self._progress.record = before if step else self._progress.record
            self._disk_trouble = f"the edge can't write to its disk: {error.strerror}"

    async def _save(self) -> None:
        if (record := self._progress.record) != self._saved:
            await asyncio.to_thread(replace_file, self._path, json.dumps(asdict(record)).encode(), mode=0o600)
            if (record.asked, record.outcome) != (self._saved.asked, self._saved.outcome):
                step = str(record.outcome or record.asked or "requested")
                log.info("upgrade.step", version=record.version, step=step, reason=record.reason)
            self._saved = record

    def _health(self, vitals: Vitals) -> EdgeHealth:
        health = vitals.health()
        if self._configuration.on_trial is not None:  # the trial is theirs for now
            return replace(health, is_busy=True)
        faults = {
            "it can't use the desired configuration": self._configuration.unusable,
            "it can't read the device accounts": self._accounts.stored.damage,
        }
        unacknowledged = "the core has acknowledged no event" if vitals.is_unacknowledged else ""
        return replace(
            health,
            link_trouble=health.link_trouble or unacknowledged,
            faults=(*(fault for fault, is_present in faults.items() if is_present), *health.faults),
        )

    def _is_set_up(self) -> bool:
        return self._is_the_service and installer.PROGRAM.exists() and bool(installer.sources())

    def _is_installing(self) -> bool:
        record = self._progress.record
        is_asked = record.is_active and record.asked == "install" and self._installer.phase == Phase.DOWNLOADED
        return is_asked or self._installer.is_open

    def _report(self) -> UpgradeReport:
        if not self._is_set_up():
            return UpgradeReport(state=UpgradeState.NOT_SET_UP, reason=IN_CONTAINER if is_container() else "")
        report = self._progress.report(self._installer)
        reason = self._disk_trouble or report.reason
        return replace(report, reason=without_secrets("", reason, REASON_LENGTH_MAX))

    async def _trial_ended(self) -> None:
        while self._is_installing():  # noqa: ASYNC110 # for minutes in a site's life
            await asyncio.sleep(LOOK_INTERVAL_S)

    async def _after_trial(self, handler: Handler, command: Command) -> bytes:
        await self._trial_ended()
        return await handler(command)

    async def _handle(self, settings: EdgeSettings, command: Command) -> bytes:
        """Store the request, and answer at once. Other commands would wait for a handler that ran until the end."""
        try:
            request = UpgradeRequest.decode(command.payload)
        except UplinkMessageError as error:
            raise RefusedError(str(error)) from error
        if request.version:
            check_downgrade_is_safe(request.version)
        if request.version and not self._is_set_up():
            raise RefusedError(self._report().reason or NOT_SET_UP)
        if request.version and (reason := await asyncio.to_thread(why_writes_vanish, installer.CODE)):
            raise RefusedError(f"the next boot would undo the upgrade, because {reason}")
        if request.version and settings.metered and not request.metered:
            raise RefusedError(METERED)
        while True:
            async with self._lock:
                if not self._is_installing() or request.version in ("", self._progress.record.version):
                    return await self._take(request)
            await self._trial_ended()

    async def _take(self, request: UpgradeRequest) -> bytes:
        before = self._progress.record
        self._progress.request(request, is_installing=self._is_installing())
        self._wake.set()
        try:
            await self._save()
        except OSError as error:
            self._progress.record = before if request.version else self._progress.record
            raise RefusedError(f"{self._path} can't be written: {error.strerror}") from error
        return self._report().encode()


def _room_bytes(settings: EdgeSettings) -> int | None:
    """If the event log has a disk of its own, the installer's check of its disk is enough."""
    if not installer.HOME.exists() or installer.HOME.stat().st_dev != settings.data_dir.stat().st_dev:
        return None
    return shutil.disk_usage(settings.data_dir).free - settings.disk_free_bytes_min
