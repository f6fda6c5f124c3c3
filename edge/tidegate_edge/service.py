"""Runs an edge: one agent at a time, replaced when the desired configuration changes or a failed disk works again."""

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from typing import Final

import structlog

from tidegate_edge.agent import Agent
from tidegate_edge.certificate_renewal import credentials_kept
from tidegate_edge.configuration.accounts import CentralAccounts
from tidegate_edge.configuration.desired import DesiredConfiguration
from tidegate_edge.diagnostics.doctor import RemoteDoctor, RunChecks
from tidegate_edge.diagnostics.recent_logs import RecentLogs, recent_logs_kept
from tidegate_edge.disk_recovery import DiskRecovery
from tidegate_edge.memory import keep_returning_freed_memory
from tidegate_edge.metrics import EdgeMetrics
from tidegate_edge.settings import EdgeSettings
from tidegate_edge.trial.vitals import Vitals
from tidegate_edge.upgrade.remote import RemoteUpgrades
from tidegate_edge.upgrade.restart import Restart
from tidegate_runtime.address import MqttUrl
from tidegate_runtime.observability.serving import observable
from tidegate_runtime.readiness import announce_ready
from tidegate_runtime.tasks import first_of, spawn, spawn_awaited, supervised
from tidegate_wire.errors import UnreachableError
from tidegate_wire.uplink.desired_config import SETTINGS_HANDLER
from tidegate_wire.uplink.diagnostics import LOGS_HANDLER
from tidegate_wire.uplink.upgrade import RESTART_HANDLER

SWITCH_INTERVAL_S: Final = 50e-6
"""How long a thread waits for the interpreter lock before it asks for it; CPython's default is 5 ms.

SQLite's threads give the lock up at every step of a statement. While the event loop works through a flood of small
packets it gives the lock up too, at each system call, but takes it back before the thread has woken; and as long as
that happens within the interval, the thread never asks. Measured against a loop that never sleeps, in iterations of
0.2 ms: 57 events/s committed with an interval of 0.5 ms, 73,000 with 50 us (groups of 200). With an idle loop the
interval makes no difference.
"""

log = structlog.get_logger()


async def run(settings: EdgeSettings, run_checks: RunChecks | None = None) -> None:
    """Serve until cancelled, then shut down cleanly. With `run_checks`, the edge answers `tidegate site doctor`.

    Raises:
        TidegateError: the edge can't start or go on; see `errors`.
    """
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    restart, recovery = Restart(), DiskRecovery(settings.data_dir)
    with recent_logs_kept(settings.data_dir) as logs:
        configuration, doctor = DesiredConfiguration(settings), RemoteDoctor(run_checks)
        accounts = CentralAccounts(settings.data_dir, is_enabled=settings.central_accounts)
        upgrades = RemoteUpgrades(settings, configuration, accounts)
        try:
            while not restart.is_requested:
                try:
                    await _serve(
                        configuration, accounts, logs, doctor, upgrades=upgrades, restart=restart, recovery=recovery
                    )
                except Exception as error:
                    if not await configuration.recover_from(error):
                        raise
        finally:
            await configuration.forwarded.save()
            log.info("edge.stopped", edge=settings.id)
    restart.replace_process()


async def _serve(
    configuration: DesiredConfiguration,
    accounts: CentralAccounts,
    logs: RecentLogs,
    doctor: RemoteDoctor,
    *,
    upgrades: RemoteUpgrades,
    restart: Restart,
    recovery: DiskRecovery,
) -> None:
    """Run one agent, and return when it must be replaced."""
    settings = configuration.settings
    agent = Agent(
        settings, handlers={SETTINGS_HANDLER: configuration.handle, LOGS_HANDLER: logs.answer}, recovery=recovery
    )
    agent.handlers[RESTART_HANDLER] = restart.handle
    configuration.introduce(agent)
    accounts.introduce(agent)
    doctor.introduce(agent, settings)
    upgrades.introduce(agent, settings)
    try:
        async with supervised(), AsyncExitStack() as stack:
            stack.callback(spawn(keep_returning_freed_memory()).cancel)
            async with _start_timeout(configuration.start_timeout_s):
                await stack.enter_async_context(credentials_kept(settings, agent.certificate_checks))
                metrics = observable(EdgeMetrics(agent, settings), settings.metrics_listen)
                metrics_at = await stack.enter_async_context(metrics)
                address = await agent.start()
            assert agent.running is not None
            addresses = {"tls_listen": None} | {name: str(at) for name, at in agent.running.addresses.items()}
            with suppress(OSError) if agent.running.log.failure else nullcontext():  # the file may be on that disk
                announce_ready(settings.ready_file, **addresses, metrics=metrics_at)
            log.info("edge.ready", edge=settings.id, listen=str(address), uplink=str(MqttUrl.parse(settings.uplink)))
            vitals = Vitals(agent.running, settings)
            await first_of(
                vitals.keep_sampling(),
                configuration.forwarded.keep_saving(agent.running.log, settings),
                agent.wait(),
                configuration.accompany(agent, vitals),
                accounts.accompany(),
                upgrades.accompany(vitals),
                restart.requested(),
            )
    finally:
        closing = spawn_awaited(agent.close())
        try:
            await asyncio.shield(closing)
        finally:
            await closing  # SIGTERM may come between two agents, and an open log would keep the process alive


@asynccontextmanager
async def _start_timeout(timeout_s: float | None) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(timeout_s) as timeout:
            yield
    except TimeoutError as error:
        if timeout.expired():
            raise UnreachableError(f"the edge did not start within {timeout_s:g} s") from error
        raise
