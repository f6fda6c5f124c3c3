"""Runs one member of the demo's consumer group, written like an ordinary application.

`python -m tidegate_devtools.demo.group_member CORE GROUP STREAM OUTPUT [LOGIN]` appends a line `device sequence`
for each event. LOGIN is a JSON object with the settings for `Login.from_settings`.
"""

import asyncio
import contextlib
import json
import sys
from pathlib import Path
from typing import Final

from tidegate import Consumer, Login
from tidegate.errors import CommitRefusedError, UnknownStreamError, UnreachableError
from tidegate_runtime.signals import run_until_stopped

_RETRY_INTERVAL_S: Final = 0.2


async def run(core: str, group: str, stream: str, output: Path, login: Login) -> None:
    """Read until cancelled. The stream is created by its first event, so wait for it."""
    while True:
        try:
            await _consume(core, group, stream, output, login)
        except UnknownStreamError:
            await asyncio.sleep(_RETRY_INTERVAL_S)


async def _consume(core: str, group: str, stream: str, output: Path, login: Login) -> None:
    async with Consumer(stream, core=core, group=group, start="earliest", login=login) as consumer:
        with output.open("a", encoding="utf-8") as lines:
            async for events in consumer.batches():
                for event in events:
                    payload = event.json()
                    lines.write(f"{payload['device']} {payload['sequence']}\n")
                lines.flush()
                # Either another member has the partition and gets the events again, or the next commit covers them.
                with contextlib.suppress(CommitRefusedError, UnreachableError):
                    await consumer.commit()


if __name__ == "__main__":
    settings = json.loads(sys.argv[5]) if sys.argv[5:] else {}
    run_until_stopped(run(sys.argv[1], sys.argv[2], sys.argv[3], Path(sys.argv[4]), Login.from_settings(settings)))
