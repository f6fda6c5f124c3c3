"""How patient a window is, and how much it reads and remembers."""

from __future__ import annotations

from typing import Final

RECHECK_MS: Final = 60_000.0
"""How long a stream that the bridge would not take waits for the next hello."""

UNANSWERED_MS: Final = 15_000.0
"""A hello or a batch that no bridge answers for so long is worth a word: an election takes a few seconds."""

SILENT_ROUNDS_MAX: Final = 3
"""Rounds of sending again without any ack, before another connection is tried."""

RETRY_MS: Final = 200.0
RETRY_MAX_MS: Final = 30_000.0
"""Pause after a retriable error, doubled each time: a partition between two leaders needs seconds."""

SPAN_BATCHES_MAX: Final = 5
"""Of a stream, from the oldest batch that is not settled on: those that a Kafka log recognises when they are sent again
(ProducerStateEntry.NUM_BATCHES_TO_RETAIN)."""

OUT_OF_ORDER_MS: Final = 2_500.0
"""`out_of_order_sequence_number` for a chain's first batch is believed when a later transmission gets it too, so much
later: by then it is no answer from the time when a batch before it was missing, nor a deposed leader's."""

STRIKES_MAX: Final = 3
"""Connections that may end over one batch before it is cut smaller, where that costs nothing but time."""
STRIKES_COSTLY_MAX: Final = 8
"""The same where events may be doubled by it (an older bridge), or one is given up."""
STRIKE_BYTES_MIN: Final = 2_048
"""A smaller batch is not to blame: presences are as large."""

GATHERED_BYTES: Final = 128 * 1024
"""Of records: more would not travel cheaper together, and do not wait for `uplink_linger_ms`."""

ROWS_MIN: Final = 64
ROWS_MARGIN: Final = 1.25
"""How many rows are read for a cut: a quarter more than fill it, by the size of the last one's, and a few."""

PRODUCERS_REMEMBERED: Final = 64
