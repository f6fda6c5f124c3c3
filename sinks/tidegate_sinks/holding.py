"""Makes retention wait for a sink from its first start, and releases the group that its service had before."""

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import structlog

from tidegate.errors import TidegateError
from tidegate.kafka_admin import KafkaAdmin
from tidegate.sink_report import SinkReport
from tidegate_admin.cluster import sink_groups
from tidegate_runtime.files import replace_file
from tidegate_sinks.settings import SinkSettings

RETRY_S: Final = 3.0
GROUP_FILE: Final = "consumer-group"
"""In a service's state directory, the name of the group with which the service last ran."""

_log = structlog.get_logger()


class Holding:
    """The hold of one sink process. `report` returns the sink's current report."""

    def __init__(self, settings: SinkSettings, group: str, report: Callable[[], SinkReport]) -> None:
        self.inherited: SinkReport | None = None
        """The report of the service in whose group a one-off run works. The run must not end that service's hold."""
        self._settings = settings
        self._group = group
        self._report = report
        self._is_stored = False

    def _admin(self) -> KafkaAdmin:
        return KafkaAdmin(",".join(self._settings.core), login=self._settings.login())

    async def begin(self) -> None:
        """Store the hold before the sink joins its group. A member's reports then keep it up to date.

        Raises:
            TidegateError: the core does not answer, or refuses.
        """
        async with self._admin() as admin:
            if self._settings.until_end:
                last = sink_groups.newest_report(await sink_groups.read_commits(admin, self._group))
                is_service = last and not last.is_released and (last.holds or not last.until_end)
                self.inherited = last if is_service else None
            elif await sink_groups.is_running(admin, self._group):
                self._is_stored = True
            else:
                self._is_stored = await sink_groups.hold(admin, self._group, self._report())

    async def complete(self) -> None:
        """Try until the hold is stored, which needs a stream. Then release the service's earlier group."""
        while not self._settings.until_end:
            with suppress(TidegateError):  # the copying meets the same failure, and reports it
                if not self._is_stored:
                    await self.begin()
                if self._is_stored:
                    await self._release_earlier()
                    return
            await asyncio.sleep(RETRY_S)

    async def report_waiting(self, report: SinkReport) -> None:
        """Store the hold and the notices of a sink that waits for its destination. Raises what `begin` raises."""
        async with self._admin() as admin:
            await sink_groups.report_waiting(admin, self._group, report)

    async def _release_earlier(self) -> None:
        folder = Path(os.environ.get("STATE_DIRECTORY", "").partition(":")[0])
        if not folder.name.startswith("sink-"):  # another program's service may run several sinks
            return
        earlier = ""
        with suppress(OSError, UnicodeError):
            earlier = (folder / GROUP_FILE).read_text(encoding="utf-8")
        if earlier and earlier != self._group:
            async with self._admin() as admin:
                if await sink_groups.release_unless_running(admin, earlier):
                    _log.info("sink_group_released", group=earlier)
        if earlier != self._group:
            with suppress(OSError):  # then `status` reports a group that the next change leaves behind
                replace_file(folder / GROUP_FILE, self._group.encode(), mode=0o600)
