"""Gets the table of outcomes from the active instance to a command, through `tidegate.alarms.state`.

The table of a large fleet has megabytes, and changes with every event. So the service writes it only when it is asked.
"""

import asyncio
import json
import time
import uuid
import zlib
from typing import Final

from tidegate_alarms.journal import Journal
from tidegate_alarms.outcomes import Outcome, Table
from tidegate_alarms.stored_state import StoredState, whole_in
from tidegate_wire.errors import UnreachableError

_TABLE: Final = "outcomes"
_ASKED: Final = "outcomes-asked"
_ANSWERED: Final = "outcomes-answered"
"""A request is a random text. An answer repeats the last one, and so also serves those before it."""
_WAIT_S: Final = 90.0
_POLL_S: Final = 0.3


def new_request() -> dict[str, bytes | None]:
    """Return what a command stores to ask for the table."""
    return {_ASKED: uuid.uuid4().hex.encode()}


async def read_answer(stored: StoredState) -> list[Outcome]:
    """Wait for a table that is newer than the command's request. Raises `TidegateError`."""
    await stored.read_on()
    requests, until_s = set(), time.monotonic() + _WAIT_S
    while time.monotonic() < until_s:
        requests.add(stored.values.get(_ASKED, b"?"))
        if stored.values.get(_ANSWERED) in requests:
            lines = zlib.decompress(whole_in(stored.values, _TABLE) or zlib.compress(b"")).splitlines()
            return [Outcome(*row[: len(Outcome._fields)]) for line in lines for row in json.loads(line)]
        await asyncio.sleep(_POLL_S)
        await stored.read_on()
    raise UnreachableError(
        f"the alarm service has not answered within {_WAIT_S:.0f} s, so its rules may not be applied",
        hint="run `tidegate status`; the service may be starting, stuck, or of an earlier version",
    )


async def answer(journal: Journal, table: Table) -> None:
    """Store the table if a command waits for it. Raises `TidegateError`."""
    if (request := journal.stored(_ASKED)) in (None, journal.state.get(_ANSWERED)):
        return
    compressor, parts = zlib.compressobj(3), []
    for site in list(table.engine.sites()):
        parts.append(compressor.compress(json.dumps(list(table.outcomes(site))).encode() + b"\n"))
        await asyncio.sleep(0)  # a large table must delay no alarm
    await journal.store_whole(_TABLE, b"".join([*parts, compressor.flush()]), {_ANSWERED: request})
