"""Answers `tidegate site doctor` with the results of checks that run inside the edge's process.

The checks belong to the `tidegate` command, which passes them in. They run on a thread, because they time the disk.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from tidegate_edge.agent import Agent
from tidegate_edge.devices.policy_check import PolicyReport
from tidegate_edge.metrics import EdgeMetrics
from tidegate_edge.settings import EdgeSettings
from tidegate_runtime.daemon_threads import on_daemon_thread
from tidegate_runtime.observability.metric import Readiness, Reading
from tidegate_wire.errors import RefusedError
from tidegate_wire.uplink.commands import Command
from tidegate_wire.uplink.diagnostics import DOCTOR_HANDLER, Diagnostics, without_secrets

TIMEOUT_S: Final = 45.0
"""Other commands to the edge itself wait for the checks."""
_TEXT_LENGTH_MAX: Final = 1_000


@dataclass(frozen=True, slots=True, kw_only=True)
class EdgeState:
    """A snapshot of the running edge, which the checks may read on their thread."""

    settings: EdgeSettings
    settings_version: int
    settings_trouble: str
    policy: PolicyReport
    readiness: Readiness
    readings: Sequence[Reading]
    overridden_settings: Sequence[str] = ()
    stopped_topics: str = ""


RunChecks = Callable[[EdgeState], Sequence[Mapping[str, Any]]]
"""Returns the findings as flat JSON objects."""


class RemoteDoctor:
    """Runs the checks for all agents of this process, one examination at a time."""

    def __init__(self, run_checks: RunChecks | None) -> None:
        self._run_checks = run_checks
        self._checks: asyncio.Future[Sequence[Mapping[str, Any]]] | None = None

    def introduce(self, agent: Agent, settings: EdgeSettings) -> None:
        """Give an agent the command handler, before it starts."""
        if self._run_checks is not None:
            agent.handlers[DOCTOR_HANDLER] = partial(self._handle, agent, settings)

    async def _handle(self, agent: Agent, settings: EdgeSettings, _: Command) -> bytes:
        assert self._run_checks is not None
        if self._checks is not None and not self._checks.done():
            raise RefusedError("the previous checks are still running; the site's disk may be hanging")
        metrics = EdgeMetrics(agent, settings)
        try:
            async with asyncio.timeout(TIMEOUT_S):
                state = EdgeState(
                    settings=settings,
                    settings_version=agent.settings_version,
                    settings_trouble=agent.settings_trouble,
                    overridden_settings=agent.overridden_settings,
                    stopped_topics=agent.unmatched_topics,
                    policy=PolicyReport() if agent.running is None else agent.running.store.policy_report(),
                    readiness=await metrics.readiness(),
                    readings=await metrics.read(),
                )
                self._checks = on_daemon_thread(partial(self._run_checks, state), "doctor")
                findings = await asyncio.shield(self._checks)
        except TimeoutError:
            raise RefusedError(f"the checks took more than {TIMEOUT_S:g} s; the site's disk may be hanging") from None
        except ImportError:
            raise RefusedError("the checks can't be loaded, as during an upgrade; restart the edge") from None
        self._checks = None
        return Diagnostics.fitting(
            {
                name: without_secrets(name, value, _TEXT_LENGTH_MAX) if isinstance(value, str) else value
                for name, value in finding.items()
            }
            for finding in findings
        ).encode()
