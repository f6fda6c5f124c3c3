"""Appends to an event log and sends on what it has, writing down what was acknowledged and what was sent.

python -m tests.edge.crash_child DIRECTORY LEDGER
"""

import asyncio
import os
import sys
from pathlib import Path

from tests.edge.courier import Courier
from tests.edge.support import event, open_log
from tidegate_edge.event_log import committer


async def main(directory, ledger):
    def produce(_stream, _partition, record_batch):
        os.write(ledger, f"sent {record_batch.hex()}\n".encode())

    committer.CHECKPOINT_BYTES = 50_000
    async with open_log(directory) as log:
        courier = await Courier(log, produce).start()
        for count in (1, 1, 3, 60, 1, 1, 30, 1) * 7:
            first = log.stats.streams["events"].next_sequence
            await log.append([event(number) for number in range(first, first + count)], b"note" * count)
            os.write(ledger, f"stored {first + count - 1}\n".encode())
            await courier.drain()


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), os.open(sys.argv[2], os.O_WRONLY | os.O_APPEND)))
