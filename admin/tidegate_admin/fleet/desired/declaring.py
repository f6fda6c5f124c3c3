"""Gives a command one way to change the desired state, and to wait for the sites."""

import asyncio
import secrets
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from logging import getLogger
from pathlib import Path
from typing import Final

from tidegate.errors import UnknownStreamError, UnreachableError
from tidegate.kafka_admin import KafkaAdmin, RequestRefused
from tidegate_admin.fleet.desired.folder_records import AccountChange, folder_records
from tidegate_admin.fleet.desired.following import Following, FollowingEvent, Goal
from tidegate_admin.fleet.desired.publishing import NO_STREAMS
from tidegate_admin.fleet.desired.stand_in import StandIn
from tidegate_admin.fleet.desired.store import DesiredStore, Records, is_denied
from tidegate_admin.fleet.rollout.engine import Cluster, Fleet, Pace, Rollout, SiteRequest
from tidegate_admin.fleet.rollout.outcomes import SiteOutcome, Status
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_runtime.desired.declarations import Declaration, id_at, time_of
from tidegate_runtime.desired.progress import SiteProgress
from tidegate_runtime.desired.reconciler import JUDGES
from tidegate_runtime.desired.records import ACCOUNT_PAGES_STREAM, DESIRED_STREAM, PART_BYTES, PARTS_MAX, Subject
from tidegate_runtime.desired.state import DesiredState
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.commands import commands_stream

LOOK_INTERVAL_S: Final = 0.2
_SITES_INTERVAL_S: Final = 10.0
_PAUSE_FACTOR: Final = 5
"""In a large fleet, the pause after either kind of work is this many times as long as the work."""

_log = getLogger(__name__)


@asynccontextmanager
async def declaring(cluster: Cluster) -> AsyncIterator[Declaring]:
    """Connect, and read the sites and their desired state. Raises `TidegateError`."""
    async with cluster.fleet() as fleet, KafkaAdmin(cluster.core, login=cluster.login.resolve()) as admin:
        job = Declaring(cluster, fleet, DesiredStore(admin))
        if not await job.store.load():
            job.stand_in = StandIn(fleet.gateway)
        elif cluster.channel and commands_stream(cluster.channel) not in (await admin.describe_cluster()).topics:
            raise UnknownStreamError(
                f"the core at {cluster.core} has no stream {commands_stream(cluster.channel)}",
                hint="a named channel must be in the bridge's command_channels",
            )
        yield job


class Declaring:
    """One command's connection to the desired state. All methods raise `TidegateError`."""

    def __init__(self, cluster: Cluster, fleet: Fleet, store: DesiredStore) -> None:
        self.fleet, self.store, self.channel = fleet, store, cluster.channel
        self.stand_in: StandIn | None = None
        """It is set if the gateway can't keep what this command declares."""
        self.directory: Path | None = cluster.ca_dir or cluster.own_folder()

    @property
    def state(self) -> DesiredState:
        """What has been declared, including what this command has written."""
        return (self.stand_in or self.store).state

    @property
    def progress(self) -> Mapping[str, SiteProgress]:
        """Each site's progress, as last read."""
        return self.store.progress.sites

    def next_id(self) -> str:
        """Return the id of a new declaration, which is later than all others whatever the clocks say."""
        time_ms = max(time.time_ns() // 1_000_000, time_of(self.store.state.newest_id) + 1)
        return id_at(time_ms, secrets.randbits(16))

    async def publish(self, inventory: Inventory, changes: Mapping[str, AccountChange] | None = None) -> None:
        """Write what the cluster lacks of the CA's folder. Hold the folder's lock, so that changes keep their order."""
        for _ in range(2):  # the second time for the stand-in, which begins with nothing
            was_kept = self.stand_in is None
            if was_kept:
                await self.store.read_on()
            records = folder_records(inventory, self.state, time.time_ns() // 1_000_000, changes)
            await self._write(ACCOUNT_PAGES_STREAM, records.pages)
            if was_kept is (self.stand_in is None):
                await self._write(DESIRED_STREAM, records.desired)
            if was_kept is (self.stand_in is None):
                return

    async def declare(self, declaration: Declaration) -> None:
        """Store a declaration in the cluster, after the labels that it needs, and keep a copy in the CA's folder."""
        if len(records := declaration.records()) > PARTS_MAX:
            raise ConfigError(f"the file has more than {PARTS_MAX * PART_BYTES // 2**20} MiB of settings")
        inventory = Inventory(self.directory) if self.directory else None
        while True:
            was_kept = self.stand_in is None
            if inventory is not None:
                with inventory.locked():
                    await self.publish(inventory)
            await self._write(DESIRED_STREAM, records)
            if was_kept is (self.stand_in is None):
                break
        await self._write(DESIRED_STREAM, dict.fromkeys(self.state.superseded_keys(declaration)))
        if inventory is not None:
            try:
                with inventory.locked():
                    inventory.save_declaration(declaration)
            except OSError as error:
                _log.warning("warning: the CA's folder has no copy of this, so a restore may lose it: %s", error)

    async def _write(self, stream: str, records: Records) -> None:
        try:
            await (self.stand_in or self.store).write(stream, records)
        except RequestRefused as error:
            if not is_denied(error):
                raise
            self.stand_in = StandIn(self.fleet.gateway)
            return
        if stream == DESIRED_STREAM:
            for key, value in records.items():
                self.state.take(key, value)

    async def follow(
        self,
        goal: Goal,
        on_event: Callable[[FollowingEvent], None] = lambda _event: None,
        to_queue: Callable[[str], Sequence[bytes]] = lambda _site: (),
    ) -> list[SiteOutcome]:
        """Wait for the sites, and return each one's outcome by name. The sites go on if this is cancelled.

        `to_queue(site)` returns the commands for a site that a stand-in could not reach.
        """
        following, due_s = Following(goal, self.fleet, time.monotonic()), time.monotonic() + _SITES_INTERVAL_S
        while True:
            with suppress(UnreachableError):  # the gateway goes on, and so does the wait
                if self.stand_in is not None:
                    self.store.progress.sites = await self.stand_in.step(goal.targets)
                else:
                    await self.store.progress.read_on()
                    await self.store.read_on()
                if (began_s := time.monotonic()) >= due_s:
                    following.fleet = Fleet(self.fleet.gateway, await self.fleet.gateway.sites(), self.fleet.revoked_ms)
                    due_s = time.monotonic() + max(_SITES_INTERVAL_S, _PAUSE_FACTOR * (time.monotonic() - began_s))
            began_cpu_s = time.thread_time()
            for event in following.look(self.progress, self.state, time.monotonic()):
                on_event(event)
            if following.is_done:
                break
            await asyncio.sleep(max(LOOK_INTERVAL_S, _PAUSE_FACTOR * (time.thread_time() - began_cpu_s)))
        if self.stand_in is not None:
            await self._queue_for_offline(goal, following, to_queue)
        return [following.outcomes[site] for site in sorted(following.outcomes)]

    async def queue(self, subject: Subject, payloads: Mapping[str, Sequence[bytes]]) -> None:
        """Send ordinary commands, which wait for 30 days, to the sites that a stand-in can't reach."""
        await Rollout(self.fleet, SiteRequest(JUDGES[subject].handler, payloads), Pace(0)).start()

    async def _queue_for_offline(
        self, goal: Goal, following: Following, to_queue: Callable[[str], Sequence[bytes]]
    ) -> None:
        waiting = (Status.QUEUED, Status.REVOKED, Status.NO_ANSWER)
        sites = (site for site, one in following.outcomes.items() if one.status in waiting)
        if payloads := {site: some for site in sites if site not in following.reached and (some := to_queue(site))}:
            await self.queue(goal.subject, payloads)
        _log.warning("warning: sites that join or are replaced later don't get this, because %s", NO_STREAMS)
