"""Brings the erasures of the database and of the core together again, after either was restored.

A sink does that before it writes to a partition. Tables take over the erasures of every address that they have had, so
a dump that is restored on another server loses the erased readings too. An erase in a copy of the database has the
copy's address, which the original never had, so it deletes nothing there.
"""

import asyncio
from contextlib import suppress
from typing import Final

import structlog

from tidegate.errors import RefusedError, TidegateError, UnreachableError
from tidegate.kafka_admin import KafkaAdmin
from tidegate.sink_report import SinkNotice
from tidegate_sinks.postgres.database import connected, transaction
from tidegate_sinks.postgres.erasing import ledger
from tidegate_sinks.postgres.erasing.core_copy import Copies, read_copies, share, write_copies
from tidegate_sinks.postgres.erasing.erase import erase_again
from tidegate_sinks.postgres.erasing.erasure import Erasure, digest_of
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.tables.creation import tables_state

INTERVAL_S: Final = 20.0
ERASE_FAILS: Final = "erase_fails"
"""The kind of notice that says why erased readings may be in the tables."""

_log = structlog.get_logger()


async def reconcile(settings: PostgresSettings, identity: str) -> list[SinkNotice]:
    """Give each side the erasures that it lacks, and delete their rows. Return what has prevented that.

    A refusal stops no readings, so it is only reported.

    Raises:
        UnreachableError: the core or the database does not answer.
    """
    problems: dict[str, str | None] = {}
    copies: Copies = {}
    try:
        copies = await read_copies(",".join(settings.core), settings.login())
    except RefusedError as error:
        problems[f"It can't read what was erased: {error}"] = error.hint
    for erasure in await _exchange(settings, identity, copies):
        try:
            await erase_again(settings, erasure)
        except UnreachableError:
            raise
        except TidegateError as error:
            problems[f"The database was restored, and {error}"] = error.hint
    for reason, hint in problems.items():
        _log.warning("sink_erase_fails", reason=reason, hint=f"{hint}; then restart the sink")
    return [SinkNotice(ERASE_FAILS, "", "", f"{reason}; {hint}.") for reason, hint in problems.items()]


async def keep_exchanging(settings: PostgresSettings, identity: str) -> None:
    """Notice also a restore that has changed no offset. An erasure that becomes pending makes the writers reconcile."""
    while True:
        await asyncio.sleep(INTERVAL_S)
        with suppress(TidegateError):  # the runner reports an outage, and `reconcile` a refusal
            await _exchange(settings, identity, await read_copies(",".join(settings.core), settings.login()))


async def _exchange(settings: PostgresSettings, identity: str, copies: Copies) -> list[Erasure]:
    """Give each side the erasures that it lacks. Return the pending ones, the oldest first."""
    address = digest_of(identity)
    async with connected(settings) as connection, transaction(connection):
        if not (await tables_state(connection)).takes_events:
            return []
        addresses = await ledger.note_address(connection, address)
        erasures = dict((await ledger.read_erasures(connection)).by_key)
        for (erased_at, key), erasure in sorted(copies.items()):
            if erased_at in addresses and key not in erasures:
                await ledger.store_erasure(connection, erasure, is_pending=True)
                erasures[key] = erasure
        pending = [erasures[key] for key in erasures.keys() & await ledger.read_pending(connection)]
    if lacking := [one for key, one in erasures.items() if (address, key) not in copies]:
        with suppress(TidegateError):  # a secured gateway refuses, and gets the records back from its backup
            async with KafkaAdmin(",".join(settings.core), login=settings.login()) as admin:
                await write_copies(admin, address, lacking)
    return sorted(pending, key=lambda one: one.time_ms)


async def copy_to_core(settings: PostgresSettings, identity: str) -> None:
    """Give the core the erasures that the tables have, for an operator's command. Raises `TidegateError`."""
    async with connected(settings) as connection, transaction(connection):
        erasures = await ledger.read_erasures(connection)
    if erasures:
        await share(settings, digest_of(identity), erasures)
