"""Runs a move: checks, closes both clusters to bridges, copies, compares, and opens the new cluster.

Every step can be repeated, and only the last one opens the new cluster. So after an interruption no bridge can run on
half of the state, and the same command finishes the move.
"""

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.groups import GroupReport
from tidegate_admin.fleet.sites.sync import some_names
from tidegate_admin.recovery.move import checks, consumers, streams
from tidegate_admin.recovery.move.checks import Obstacle
from tidegate_admin.recovery.move.cluster import Cluster
from tidegate_admin.recovery.move.comparison import Comparison
from tidegate_admin.recovery.move.copy_rules import Side, kind_of
from tidegate_admin.recovery.move.history import Destination, gateway_of, judge
from tidegate_admin.trust.readers.grants import share_mappings
from tidegate_runtime.enrolment.site_list import SiteList
from tidegate_runtime.hints import stop_each
from tidegate_wire.errors import ConfigError, IntegrityError, RefusedError
from tidegate_wire.internal_streams import Kind
from tidegate_wire.moves import MOVES_POLL_S, MOVES_STREAM, MoveRecord, Step
from tidegate_wire.records import Record
from tidegate_wire.uplink.commands import EXPIRES_S_MAX, OUTCOMES_STREAM, Command, Outcome
from tidegate_wire.uplink.json_fields import UplinkMessageError

ROUNDS_MAX: Final = 20
"""How often the move copies what has arrived meanwhile, before it gives up on a cluster that keeps changing."""
FENCE_S: Final = 2 * MOVES_POLL_S
"""A bridge that has just started has not reported yet. After this long, it has seen that its cluster is closed."""

_RESTORED: Final = "tidegate.restored.ms"


@dataclass(frozen=True, slots=True)
class Carried:
    """One row of the summary."""

    what: str
    records: int
    copied: int
    """How many of them the new cluster lacked."""


class Move:
    """One run of the command. Call `check`, and then `run` unless it is a dry run. Methods raise `TidegateError`."""

    def __init__(self, old: Cluster, new: Cluster, comparison: Comparison, note: Callable[[str], None]) -> None:
        self.is_finished_already = False
        self._old, self._new, self._comparison, self._note = old, new, comparison, note
        self._old_last: MoveRecord | None = None
        self._all_streams: list[str] = []
        self._streams: list[str] = []
        """The streams that this run handles."""
        self._plan = streams.StreamPlan()
        self._groups: list[GroupReport] = []
        self._positions: defaultdict[tuple[Side, str], dict[int, int]] = defaultdict(dict)
        self._lacked: Counter[str] = Counter()
        self._since_ms: int | None = None

    async def check(self, *, merges: bool, is_dry_run: bool) -> None:
        """Read both clusters and change nothing.

        Raises:
            RefusedError: the move can't run. The message has a line for each obstacle.
        """
        old, new = self._old, self._new
        await old.connect()
        await new.connect()
        _check_ids(old, new)
        _refuse([*await checks.missing_read_rights(old), *await checks.missing_read_rights(new)])
        self._old_last = await old.last_move()
        destination = judge(old.id, self._old_last, new.id, await new.last_move())
        self.is_finished_already = destination is Destination.CURRENT
        obstacles = await self._check_streams()
        if self.is_finished_already:  # only commands that were sent to the old cluster since are left to carry
            self._since_ms = _now_ms() - 1000 * EXPIRES_S_MAX
        else:
            obstacles += await self._check_bridges(is_dry_run=is_dry_run)
            obstacles += [*await streams.obstacles_to_recording(old), *await streams.obstacles_to_recording(new)]
        await self._read()
        if destination is Destination.UNKNOWN and not merges:
            obstacles += checks.foreign_state(self._comparison, self._carried())
        _refuse(obstacles)
        self._lacked = self._count_missing()
        self._groups = await consumers.groups_of(old, self._all_streams)
        notes = [*self._plan.notes, *self._notes_on_records(), *consumers.unread_notes(self._groups)]
        for note in notes + await consumers.login_notes(old, new, is_former=destination is Destination.FORMER):
            self._note(note)

    async def run(self) -> None:
        """Make the move.

        Raises:
            IntegrityError: the clusters still differ after copying. The new cluster stays closed.
        """
        old, new = self._old, self._new
        if self.is_finished_already:
            await self._plan.apply(new, self._note)
            await self._copy()
            return
        record = MoveRecord(
            gateway=gateway_of(old.id, self._old_last),
            step=Step.STARTED,
            old_cluster=old.id,
            new_cluster=new.id,
            new_address=new.address,
            restored_ms=max(await old.call(_restored_ms), self._old_last.restored_ms if self._old_last else 0),
            earlier_clusters=self._old_last.former_clusters if self._old_last else (),
        )
        for cluster in (new, old):
            await streams.create_if_missing(cluster, MOVES_STREAM, 1, {})
            await cluster.record_move(record)
        await asyncio.gather(self._plan.apply(new, self._note), asyncio.sleep(FENCE_S))
        await self._copy()
        for notice in await new.call(share_mappings) if self._carried(Kind.MAPPINGS) else ():
            self._note(notice.text)
        of_users = {name for name in self._streams if not name.startswith("tidegate.")}
        for note in await consumers.start_groups(new, self._groups, of_users):
            self._note(note)
        for cluster in (old, new):
            await cluster.record_move(replace(record, step=Step.FINISHED))

    def summary(self) -> Iterator[Carried]:
        """Describe what the move carries, or has carried."""
        if not self.is_finished_already:
            yield Carried("streams", len(self._streams), len(self._plan.to_create))
        for kind in Kind:
            if names := self._carried(kind):
                records = sum(map(self._comparison.count, names))
                yield Carried(
                    kind.value + self._details(kind, names), records, sum(map(self._lacked.__getitem__, names))
                )

    # --- checking

    async def _check_streams(self) -> list[Obstacle]:
        topics = await streams.streams_to_move(self._old)
        self._all_streams = [topic.name for topic in topics]
        if self.is_finished_already:
            topics = [topic for topic in topics if kind_of(topic.name) is Kind.COMMANDS]
        elif all(kind_of(topic.name) in (None, Kind.STREAMS) for topic in topics):
            hint = "are the two clusters the right way round? --core or the current context is the old one"
            raise RefusedError(f"no gateway has used the old cluster, {self._old.address}", hint=hint)
        self._streams = [topic.name for topic in topics]
        self._plan = await streams.plan_streams(self._old, self._new, topics)
        return [
            *self._plan.obstacles,
            *await checks.missing_right(self._new, "write", self._carried()),
            *await checks.missing_right(self._new, "alter-configs", self._carried(Kind.COMMANDS)),
        ]

    async def _check_bridges(self, *, is_dry_run: bool) -> list[Obstacle]:
        on_old, on_new = await asyncio.gather(checks.find_bridges(self._old), checks.find_bridges(self._new))
        obstacles = []
        if on_new.running:
            problem = f"these bridges are running on the new cluster: {some_names(on_new.running)}"
            obstacles.append(Obstacle(problem, "stop them, or use another cluster if they are another gateway's"))
        if on_old.running:
            problem = f"these bridges are running on the old cluster: {some_names(on_old.running)}"
            if is_dry_run:
                self._note(f"{problem}; stop them before the move")
            else:
                obstacles.append(Obstacle(problem, stop_each("bridge")))
        if on_old.crashed:
            self._note(
                f"these bridges did not stop cleanly: {some_names(on_old.crashed)}; batches that they had in flight "
                "can be stored in both clusters"
            )
        return obstacles

    def _notes_on_records(self) -> Iterator[str]:
        for stream, count in (+self._old.unreadable).items():
            remedy = "; run `tidegate site sync` after the switch" if kind_of(stream) is Kind.SITES else ""
            yield f"{count:,} records of {stream} are damaged on the old cluster, and are left out{remedy}"
        since_ms = _now_ms() - 1000 * EXPIRES_S_MAX
        for stream in () if self.is_finished_already else self._carried(Kind.COMMANDS):
            if count := sum(record.timestamp_ms > since_ms for record in self._comparison.only_in_new(stream)):
                yield (
                    f"{stream} has {count:,} commands only on the new cluster, which are delivered too unless they "
                    "have ended or expired; check `tidegate command list --open` there before you start the bridges"
                )

    # --- copying

    def _carried(self, kind: Kind | None = None) -> list[str]:
        """Return the streams whose records are carried, in the order in which they are copied."""
        return [name for one in Kind if kind in (None, one) for name in self._streams if kind_of(name) is one]

    async def _read(self) -> None:
        """Read what both clusters have stored since the last call."""
        for side, cluster in ((Side.OLD, self._old), (Side.NEW, self._new)):
            existing = await cluster.streams()
            for name in (name for name in self._carried() if name in existing):
                async for partition, records in cluster.read(existing[name], self._positions[side, name]):
                    self._comparison.add(side, name, partition, records)

    def _missing(self, stream: str) -> Iterator[tuple[int, Record]]:
        return self._comparison.missing(stream, _now_ms(), since_ms=self._since_ms)

    def _count_missing(self) -> Counter[str]:
        counts: Counter[str] = Counter()
        for name in self._carried():
            is_table = (kind := kind_of(name)) is not None and kind.is_table
            live = (record for _, record in self._missing(name) if record.value is not None)
            counts[name] = len({record.key for record in live}) if is_table else sum(1 for _ in live)
        return counts

    async def _copy(self) -> None:
        """Copy until reading both clusters again shows that nothing is missing."""
        commands, differing = self._carried(Kind.COMMANDS), list[str]()
        for round_number in range(ROUNDS_MAX):
            await self._read()
            if not (differing := [name for name in self._carried() if next(self._missing(name), None)]):
                break
            if round_number == 0:
                self._lacked = self._count_missing()
            await streams.keep_timestamps(self._new, [name for name in differing if name in commands])
            for name in differing:
                await self._new.write(name, self._missing(name))
        await streams.stamp_on_arrival(self._new, commands)
        if differing:
            raise IntegrityError(
                f"the new cluster still lacks records of {some_names(set(differing))} after {ROUNDS_MAX} rounds",
                hint="stop the programs that write to the old cluster, and run the command again",
            )

    # --- the summary

    def _details(self, kind: Kind, names: Sequence[str]) -> str:
        if kind is Kind.SITES:
            sites = SiteList()
            sites.add_unverified(record.value or b"" for record in self._comparison.old_records(names[0]))
            revoked = {name for name in sites.revoked.until_s if not name.endswith("/") and sites.is_revoked(name)}
            return f" ({len(sites.joined.keys() - revoked):,} joined, {len(revoked):,} revoked)"
        if kind is Kind.COMMANDS and not self.is_finished_already:
            return f" ({self._count_waiting(names):,} waiting)"
        return ""

    def _count_waiting(self, names: Sequence[str]) -> int:
        waiting: set[tuple[str, str, str]] = set()
        for name in names:
            for record in self._comparison.old_records(name):
                with suppress(UplinkMessageError):
                    command = Command.from_record(name, record.offset, record.timestamp_ms, record.key, record.value)
                    if command.expires_ms > _now_ms():
                        waiting.add((command.edge, *command.key))
        for record in self._comparison.old_records(OUTCOMES_STREAM):
            with suppress(UplinkMessageError):
                if (outcome := Outcome.decode(record.value or b"")).final:
                    waiting.discard((outcome.edge, *outcome.key))
        return len(waiting)


async def reopen(cluster: Cluster, confirm: Callable[[Sequence[str]], None]) -> bool:
    """Let bridges use a closed cluster again, after `confirm` has shown any risks. Return False if it is open."""
    await cluster.connect()
    _refuse(await checks.missing_right(cluster, "read", [MOVES_STREAM]))
    if (last := await cluster.last_move()) is None or not last.closes(cluster.id):
        return False
    if last.new_cluster == cluster.id:
        confirm(["This cluster has only part of the gateway's state. Revocations and commands may be missing."])
    elif last.step is Step.FINISHED:
        confirm(
            [
                f"The gateway has moved to {last.new_address}. If that cluster still works, move back instead.",
                "This cluster lacks what has happened since. Commands that were waiting at the move may run again.",
                "Run `tidegate site sync` as soon as a bridge has started, so that newer revocations hold.",
            ]
        )
    await cluster.record_move(replace(last, step=Step.REOPENED))
    return True


def _check_ids(old: Cluster, new: Cluster) -> None:
    """Edges notice a move by the cluster id, and only then give up their producer ids."""
    if old.id == new.id:
        raise ConfigError(
            f"{old.address} and {new.address} are the same cluster, or have the same cluster id ({old.id})",
            hint="give the address of another cluster; a cluster that was restored from a backup keeps its id",
        )
    for cluster in (old, new):
        if not cluster.id:
            raise RefusedError(f"{cluster.name} has no cluster id", hint="use Apache Kafka 2.4 or later")


def _refuse(obstacles: Sequence[Obstacle]) -> None:
    if obstacles:
        lines = "\n".join(f"{problem}; {remedy}" for problem, remedy in obstacles)
        raise RefusedError(lines, hint="nothing was changed; correct this, and run the command again")


async def _restored_ms(admin: KafkaAdmin) -> int:
    """Return when a node was last restored from a backup, or 0. Only the built-in core knows that."""
    times_ms = [0]
    for node in (await admin.known_cluster()).nodes:
        with suppress(RefusedError):
            times_ms.append(int((await admin.describe_settings(node, _RESTORED)).get(_RESTORED, 0)))
    return max(times_ms)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
