"""Tracks the state of commands from the core's streams, and decides how to answer a poll. Callers pass in the time.

The ledger is rebuilt at each start. It is a temporary SQLite database, which spills to a file when it grows, because a
month of a fleet's commands may wait for offline edges.

One bridge may cancel a command while another sends it. The order in `tidegate.outcomes` decides between them. The first
bridge writes a withdrawal, which counts only if the command has no earlier outcome. The second writes `sent`, and
leaves the command out of its reply if it then finds that a withdrawal came first. Any bridge ends a withdrawn command.
If `sent` came first, the cancellation goes on to the edge.
"""

import json
import sqlite3
from contextlib import closing, suppress
from dataclasses import replace
from enum import IntEnum
from typing import Any, Final

from tidegate_wire.internal_streams import COMMANDS_KEPT_MS, OUTCOMES_KEPT_MS
from tidegate_wire.records import Record
from tidegate_wire.uplink.commands import PAGE_BYTES, Command, Outcome, Poll, Reply, Status
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, to_json

SKEW_MS: Final = 2_000
"""The clock skew allowed between bridges, so that none expires a command that another still sends."""

ENDED_AT_ONCE_MAX: Final = 2_000
_REPLY_OVERHEAD_BYTES: Final = 200


class Stage(IntEnum):
    """How far a command has progressed."""

    NEW = 0
    SENT = 1
    AT_EDGE = 2
    ENDED = 3


_OPEN: Final = f"stage < {Stage.ENDED}"
_WAITING: Final = f"FROM commands INDEXED BY waiting WHERE edge = ? AND stage < {Stage.AT_EDGE}"
_HELD: Final = f"FROM commands INDEXED BY held WHERE edge = ? AND stage = {Stage.AT_EDGE}"
_EXPIRING: Final = f"FROM commands INDEXED BY expiring WHERE edge = ? AND stage = {Stage.AT_EDGE}"
"""Each query has an index of its own, and `counts` has the totals, so that no poll scans an edge's commands."""
_COUNT_NEW: Final = """
INSERT INTO counts VALUES (new.stage, new.edge, 1) ON CONFLICT (stage, edge) DO UPDATE SET count = count + 1;
"""
_UNCOUNT_OLD: Final = """
UPDATE counts SET count = count - 1 WHERE stage = old.stage AND edge = old.edge;
DELETE FROM counts WHERE stage = old.stage AND edge = old.edge AND count = 0;
"""
_SCHEMA: Final = f"""
PRAGMA journal_mode = OFF;
PRAGMA cache_size = -16384;
CREATE TABLE commands (
    number INTEGER PRIMARY KEY, edge, id, device, channel, time_ms, expires_ms, stage, refusal, fields,
    UNIQUE (edge, id)
);
CREATE INDEX waiting ON commands (edge, channel, number, stage, expires_ms) WHERE stage < {Stage.AT_EDGE};
CREATE INDEX held ON commands (edge, channel, number) WHERE stage = {Stage.AT_EDGE};
CREATE INDEX expiring ON commands (edge, expires_ms) WHERE stage = {Stage.AT_EDGE};
CREATE TABLE counts (stage, edge, count, PRIMARY KEY (stage, edge)) WITHOUT ROWID;
CREATE TRIGGER added AFTER INSERT ON commands BEGIN {_COUNT_NEW} END;
CREATE TRIGGER moved AFTER UPDATE OF stage ON commands WHEN new.stage != old.stage
    BEGIN {_COUNT_NEW} {_UNCOUNT_OLD} END;
CREATE TRIGGER forgotten AFTER DELETE ON commands BEGIN {_UNCOUNT_OLD} END;
CREATE INDEX new ON commands (expires_ms) WHERE stage = {Stage.NEW};
CREATE TABLE outcomes (edge, id, device, status, final, claim, time_ms, PRIMARY KEY (edge, id, device, status))
    WITHOUT ROWID;
CREATE TABLE cancellations (edge, id, target, channel, PRIMARY KEY (edge, target, id)) WITHOUT ROWID;
CREATE TABLE withdrawn (edge, id, time_ms, PRIMARY KEY (edge, id)) WITHOUT ROWID;
"""
"""`cancellations` has those that a bridge may still have to carry out."""
_SET_STAGE: Final = f"""
UPDATE commands SET stage = (
    SELECT coalesce(max(
        CASE WHEN final THEN {Stage.ENDED} WHEN status = '{Status.SENT}' THEN {Stage.SENT} ELSE {Stage.AT_EDGE} END
    ), {Stage.NEW})
    FROM outcomes WHERE edge = commands.edge AND id = commands.id AND device = commands.device
) WHERE edge = ? AND id = ?
"""


class CommandLedger:
    """The state of all commands. Records may be added repeatedly and in any order between streams; the first counts."""

    def __init__(self) -> None:
        self.restored_ms = 0
        """When the core was restored from a backup. The history of older commands may be incomplete."""
        self._db = sqlite3.connect("", isolation_level=None)
        self._db.executescript(_SCHEMA)

    def close(self) -> None:
        """Close the database, which deletes it."""
        self._db.close()

    def add_command(self, stream: str, record: Record) -> str:
        """Add a command and return its edge. An unreadable command is scheduled to be refused."""
        try:
            command = Command.from_record(stream, record.offset, record.timestamp_ms, record.key, record.value)
            ending = (command.expires_ms, "")
        except UplinkMessageError as error:
            command, ending = _names_in(stream, record), (0, f"offset {record.offset} of {stream}: {error}")
        names = (command.edge, command.id, command.device, command.channel)
        added = self._db.execute(
            f"INSERT OR IGNORE INTO commands VALUES (NULL, ?, ?, ?, ?, ?, ?, {Stage.NEW}, ?, ?)",
            (*names, command.time_ms, *ending, to_json(command.to_fields())),
        )
        if added.rowcount and command.cancels not in (None, command.id):
            row = (command.edge, command.id, command.cancels, command.channel)
            self._db.execute("INSERT OR IGNORE INTO cancellations VALUES (?, ?, ?, ?)", row)
        self._set_stage(command.edge, command.id)
        return command.edge

    def add_outcome(self, outcome: Outcome, time_ms: int) -> None:
        """Add an outcome that the core stored at `time_ms`."""
        if outcome.status is Status.SENT and outcome.claim:
            self._db.execute(
                "INSERT OR IGNORE INTO withdrawn SELECT :edge, :id, :time_ms"
                " WHERE NOT EXISTS (SELECT 1 FROM outcomes WHERE edge = :edge AND id = :id)",
                {"edge": outcome.edge, "id": outcome.claim, "time_ms": time_ms},
            )
        row = (outcome.edge, *outcome.key, outcome.status.value, outcome.final, outcome.claim, time_ms)
        self._db.execute("INSERT OR IGNORE INTO outcomes VALUES (?, ?, ?, ?, ?, ?, ?)", row)
        self._set_stage(outcome.edge, outcome.id)

    def forget_old(self, now_ms: int) -> None:
        """Delete the commands and outcomes that are past their streams' retention."""
        self._db.execute("DELETE FROM commands WHERE time_ms < ?", (now_ms - COMMANDS_KEPT_MS,))
        self._db.execute("DELETE FROM outcomes WHERE time_ms < ?", (now_ms - OUTCOMES_KEPT_MS,))
        self._db.execute("DELETE FROM withdrawn WHERE time_ms < ?", (now_ms - OUTCOMES_KEPT_MS,))

    def count_open(self) -> dict[Stage, int]:
        """Count the commands without a final outcome."""
        counts = dict(self._db.execute(f"SELECT stage, sum(count) FROM counts WHERE {_OPEN} GROUP BY stage"))
        return {stage: counts.get(stage, 0) for stage in Stage if stage is not Stage.ENDED}

    def has_open(self) -> bool:
        """Return whether any command lacks a final outcome."""
        return self._db.execute(f"SELECT 1 FROM counts WHERE {_OPEN} LIMIT 1").fetchone() is not None

    def expected_by_ms(self, edge: str) -> int | None:
        """Return when the edge should have polled.

        It is 0 if commands wait for the edge, or else the time at which one expires there. None means that no poll is
        expected.
        """
        if self._count(edge, Stage.NEW) or self._count(edge, Stage.SENT):
            return 0
        time_ms: int | None = self._db.execute(f"SELECT min(expires_ms) {_EXPIRING}", (edge,)).fetchone()[0]
        return time_ms

    def overdue(self, now_ms: int) -> list[Outcome]:
        """Return the outcomes that end commands which no edge has fetched and none ever will."""
        rows = self._db.execute(
            f"SELECT fields, refusal FROM commands WHERE stage = {Stage.NEW} AND expires_ms < ? LIMIT ?",
            (now_ms - SKEW_MS, ENDED_AT_ONCE_MAX),
        )
        ends = [self._end(_command(fields), refusal, now_ms) for fields, refusal in rows]
        query = "SELECT edge, target, id, channel FROM cancellations LIMIT ?"
        for edge, target, name, channel in self._db.execute(query, (ENDED_AT_ONCE_MAX,)).fetchall():
            if not (steps := self._cancellation_steps(edge, target, name, channel, now_ms)):
                self._db.execute(
                    "DELETE FROM cancellations WHERE edge = ? AND target = ? AND id = ?", (edge, target, name)
                )
            ends += steps
        return ends

    def _cancellation_steps(self, edge: str, target: str, name: str, channel: str, now_ms: int) -> list[Outcome]:
        """Return the outcomes to write now. There are none once it has ended, or is left to the edge."""
        query = "SELECT fields, time_ms FROM commands WHERE edge = ? AND id = ? AND channel = ?"  # no fields once ended
        own, other = (self._db.execute(query, (edge, one, channel)).fetchone() for one in (name, target))
        if own is None or other is None:
            return []
        cancellation, command = (None if fields is None else _command(fields) for fields, _ in (own, other))
        is_withdrawn = self._is_withdrawn(edge, target)
        in_doubt = other[1] < self.restored_ms  # the edge may have it, and must get the cancellation too
        if is_withdrawn and command is not None:
            reason = "cancelled" if cancellation is None else cancellation.cancelled_reason
            return [command.outcome(Status.REFUSED, now_ms, reason=reason, in_doubt=in_doubt)]
        if cancellation is None:
            return []
        if is_withdrawn:
            return [] if in_doubt else [cancellation.outcome(Status.ANSWERED, now_ms, answer=b"cancelled")]
        if command is None or command.cancels is not None:
            reason = "the command has already ended" if command is None else "a cancellation can't be cancelled"
            is_new = not self._steps(edge, *cancellation.key)
            return [cancellation.outcome(Status.REFUSED, now_ms, reason=reason)] if is_new else []
        has_outcome = self._db.execute("SELECT 1 FROM outcomes WHERE edge = ? AND id = ?", (edge, target)).fetchone()
        return [] if has_outcome else [cancellation.outcome(Status.SENT, now_ms, claim=target)]

    def _is_withdrawn(self, edge: str, name: str) -> bool:
        return bool(self._db.execute("SELECT 1 FROM withdrawn WHERE edge = ? AND id = ?", (edge, name)).fetchone())

    def _is_held_back(self, command: Command, stage: int, now_ms: int) -> bool:
        """Whether a command is being cancelled in the core, or is the cancellation that does so."""
        if self._is_withdrawn(command.edge, command.id):
            return True
        if (target := command.cancels) is not None and target != command.id:
            return bool(self._cancellation_steps(command.edge, target, command.id, command.channel, now_ms))
        query = "SELECT 1 FROM cancellations WHERE edge = ? AND target = ? AND channel = ?"
        return stage == Stage.NEW and bool(
            self._db.execute(query, (command.edge, command.id, command.channel)).fetchone()
        )

    def device_of(self, edge: str, name: str) -> str | None:
        """Return the device that a command is for, or None if there is no such command."""
        row = self._db.execute("SELECT device FROM commands WHERE edge = ? AND id = ?", (edge, name)).fetchone()
        return None if row is None else str(row[0])

    def news_in(self, poll: Poll) -> list[Outcome]:
        """Return the poll's outcomes that the core lacks, each once."""
        first = {(outcome.key, outcome.status): outcome for outcome in reversed(poll.outcomes)}
        return [one for one in poll.outcomes if first[one.key, one.status] is one and self._is_news(one)]

    def _end(self, command: Command, refusal: str, now_ms: int) -> Outcome:
        if refusal:
            return command.outcome(Status.REFUSED, now_ms, reason=refusal)
        if command.time_ms < self.restored_ms:
            reason = "the core was restored from a backup, in which no edge had fetched it"
            return command.outcome(Status.EXPIRED, now_ms, reason=reason, in_doubt=True)
        reason = "the edge did not fetch it from the core before it expired"
        return command.outcome(Status.EXPIRED, now_ms, reason=reason)

    def prepare(self, edge: str, poll: Poll, now_ms: int) -> tuple[list[Outcome], list[Command]]:
        """Return the outcomes that the core must store before the reply, and the commands to send in the reply."""
        outcomes = self.news_in(poll)
        told = {outcome.id for outcome in poll.outcomes}
        commands: list[Command] = []
        bytes_max, size_bytes = poll.bytes_max - _REPLY_OVERHEAD_BYTES, 0
        with closing(self._requested(edge, poll.again_after, now_ms)) as rows:
            for name, stage, fields in rows:
                if name in told:
                    continue
                if self._is_held_back(command := _command(fields), stage, now_ms):
                    continue
                if len(fields) > bytes_max:
                    if stage < Stage.AT_EDGE:
                        reason = f"it has {len(fields)} bytes, and the edge's broker takes {bytes_max}"
                        outcomes.append(command.outcome(Status.REFUSED, now_ms, reason=reason))
                    continue
                size_bytes += len(fields) + 1
                if commands and size_bytes > min(PAGE_BYTES, bytes_max // 2):
                    break
                commands.append(command)
                if stage == Stage.NEW:
                    outcomes.append(command.outcome(Status.SENT, now_ms))
        return outcomes, commands

    def reply(self, edge: str, poll: Poll, commands: list[Command], now_ms: int) -> Reply:
        """Build the reply. The outcomes from `prepare`, and all earlier ones in the stream, must have been added."""
        claims = [outcome for outcome in poll.outcomes if outcome.status is Status.CLAIMED]
        granted = tuple(claim.key for claim in claims if self._is_granted(claim))
        asked = (*poll.asks, *(claim.key for claim in claims if claim.key not in granted))
        return Reply(
            word=poll.word,
            time_ms=now_ms,
            commands=tuple(command for command in commands if not self._is_withdrawn(edge, command.id)),
            known=tuple((*key, status) for key in asked if (status := self._status(edge, *key)) is not None),
            granted=granted,
            restored_ms=self.restored_ms,
            held=self._count(edge, Stage.AT_EDGE),
        )

    def _requested(self, edge: str, again_after: str | None, now_ms: int) -> sqlite3.Cursor:
        """Select the commands to send, by channel and then in the order written. Every bridge gets the same order."""
        after = self._db.execute("SELECT channel, number FROM commands WHERE edge = ? AND id = ?", (edge, again_after))
        rows = _WAITING if again_after is None else _HELD
        return self._db.execute(
            f"SELECT id, stage, fields {rows} AND (stage > {Stage.NEW} OR expires_ms > ?)"
            " AND (channel, number) > (?, ?) ORDER BY channel, number",
            (edge, now_ms, *(after.fetchone() or ("", 0))),
        )

    def _count(self, edge: str, stage: Stage) -> int:
        row = self._db.execute("SELECT count FROM counts WHERE stage = ? AND edge = ?", (stage.value, edge)).fetchone()
        return int(row[0]) if row else 0

    def _set_stage(self, edge: str, name: str) -> None:
        self._db.execute(_SET_STAGE, (edge, name))
        self._db.execute(f"UPDATE commands SET fields = NULL WHERE edge = ? AND id = ? AND NOT {_OPEN}", (edge, name))

    def _steps(self, edge: str, name: str, device: str) -> list[Any]:
        query = "SELECT status, final, claim FROM outcomes WHERE edge = ? AND id = ? AND device = ?"
        return self._db.execute(query, (edge, name, device)).fetchall()

    def _status(self, edge: str, name: str, device: str) -> Status | None:
        """Return the command's furthest status, if the device may have received it."""
        statuses = {Status(status) for status, _, _ in self._steps(edge, name, device)} - {Status.SENT, Status.ACCEPTED}
        return max(statuses, key=list(Status).index, default=None)

    def _is_news(self, outcome: Outcome) -> bool:
        """Return whether the outcome is new. After a final outcome, only a device's answer is."""
        return not any(
            status == outcome.status or (final and outcome.status is not Status.ANSWERED)
            for status, final, _ in self._steps(outcome.edge, *outcome.key)
        )

    def _is_granted(self, claim: Outcome) -> bool:
        is_first = (Status.CLAIMED, False, claim.claim) in self._steps(claim.edge, *claim.key)
        return is_first and self._status(claim.edge, *claim.key) is Status.CLAIMED


def _command(fields: bytes) -> Command:
    return Command.from_fields(json.loads(fields))


def _names_in(stream: str, record: Record) -> Command:
    """Extract enough from a malformed command for its sender to find the refusal."""
    command = Command.from_record(stream, record.offset, record.timestamp_ms, b"unknown", b'{"device":""}')
    fields = {"edge": (record.key or b"").decode(errors="replace")}
    with suppress(UplinkMessageError):
        fields |= from_json(record.value or b"", "command")
    for name in ("edge", "id", "device", "sender"):
        with suppress(UplinkMessageError):
            command = replace(command, **{name: get(fields, name, str)})
    return command
