"""Reads ledgers and streams into a `Verification`."""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from tidegate import Consumer, Event, Login
from tidegate.consumer import batches_in_time
from tidegate.damage import Damage, read_damage
from tidegate.errors import UnknownStreamError
from tidegate.kafka_admin import KafkaAdmin
from tidegate_devtools.verify.verification import Verification
from tidegate_sim.ledger import LedgerError, read_ledger
from tidegate_wire.errors import ConfigError, TidegateError
from tidegate_wire.uplink.event import EDGES_STREAM, LOSS_STREAM
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get
from tidegate_wire.uplink.status_report import StatusReport

Show = Callable[[str, int, int | None], None]
"""Reports progress: the current activity, the amount done, and the total if it is known."""

_PROGRESS_CHECK_ENTRIES: Final = 65_536


def add_ledger(path: Path, edge: str, verification: Verification, show: Show) -> None:
    """Add what a ledger file says was published at `edge`. Raise ConfigError if the file can't be read."""
    name = str(path.resolve())
    try:
        for number, entry in enumerate(read_ledger(path), start=1):
            verification.add_ledger_entry(entry, name, edge)
            if number % _PROGRESS_CHECK_ENTRIES == 0:
                show(f"reading {path}", number, None)
    except OSError as error:
        raise ConfigError(f"--ledger: {path}: can't be read: {error.strerror}") from error
    except LedgerError as error:
        raise ConfigError(f"--ledger: {error}") from error


async def add_streams(
    streams: tuple[str, ...],
    core: str,
    timeout_s: float,
    verification: Verification,
    show: Show,
    *,
    login: Login,
    note: Callable[[str], None],
) -> bool:
    """Add the events of the streams up to their current ends, and return True."""
    count, total = 0, None
    async with Consumer(*streams, core=core, until_end=True, timeout_s=timeout_s, login=login) as consumer:
        for damage in await _damage_of(streams, core, login):
            if damage.problem:
                note(f"reading is blocked by damaged data: {damage}")
        async for events in batches_in_time(consumer):
            for event in events:
                verification.add_read(event.payload, event.stream, event.partition, event.offset, event.edge)
            if total is None:
                total = len(events) + sum((await consumer.lag()).values())
            count += len(events)
            show(f"reading {', '.join(streams)}", count, total)
        if consumer.expired_events:
            note(f"retention deleted {consumer.expired_events:,} events while they were being read")
    verification.damage = await _damage_of(streams, core, login)  # reading may have revealed more damage
    if verification.verdict().lost:
        for stream in (EDGES_STREAM, LOSS_STREAM):
            try:
                async with Consumer(stream, core=core, until_end=True, timeout_s=timeout_s, login=login) as consumer:
                    await _account_all(consumer, streams, verification)
            except UnknownStreamError:
                pass
            except TidegateError as error:
                note(f"{stream} can't be read, so it can't explain missing events: {error}")
    return True


async def _account_all(consumer: Consumer, streams: tuple[str, ...], verification: Verification) -> None:
    async for events in batches_in_time(consumer):
        for event in events:
            with suppress(UplinkMessageError):
                _account(event, streams, verification)


def _account(event: Event, streams: tuple[str, ...], verification: Verification) -> None:
    """Take the counts of a status report or a loss record."""
    if event.stream == LOSS_STREAM:
        fields = from_json(event.payload, "loss record")
        if get(fields, "stream", str) in streams:
            count = max(0, get(fields, "count", int)) - max(0, get(fields, "recovered", int, 0))
            verification.add_loss(event.edge, count, get(fields, "device", str, ""))
    elif (report := StatusReport.decode(event.payload, with_devices=False)).streams:  # a last will has none
        verification.set_filtered(
            report.edge, sum(max(0, one.filtered) for one in report.streams if one.name in streams)
        )


async def _damage_of(streams: tuple[str, ...], core: str, login: Login) -> tuple[Damage, ...]:
    async with KafkaAdmin(core, login=login) as admin:
        try:
            nodes = (await admin.describe_cluster()).nodes
        except TidegateError:  # the comparison is valid without the damage report
            return ()
        return tuple(damage for damage in await read_damage(admin, nodes) if damage.stream in streams)
