"""Decides what the bridge answers to a batch that has been stored or has failed. No I/O.

An edge gives a batch up after a permanent error, and writes a loss record. After a rollback, such an error may only be
a consequence of the loss: a restored cluster can lack the batch's stream, its partition or its producer id. So while an
edge has to check its receipts (see `rollback_fence`), each error is replaced by the request for that check, and the
edge keeps the batch.
"""

from dataclasses import replace
from typing import Final

from tidegate_bridge.uplink.batch_checks import CheckedBatch
from tidegate_wire.uplink.latest import LATEST_PREFIX
from tidegate_wire.uplink.messages import Ack, AckError
from tidegate_wire.uplink.receipts import CHECK_AGAIN

MUST_CHECK: Final = AckError(
    code=CHECK_AGAIN, reason="the core may have lost events, so the edge must check its receipts again", retriable=True
)


def acknowledge(
    batch: CheckedBatch, offset: int | None, error: AckError | None, *, must_check: bool, may_be_duplicate: bool
) -> Ack:
    """Return the answer to a batch. Without `error`, the cluster has stored it."""
    if error is not None:
        has_receipts = not batch.stream.startswith(LATEST_PREFIX)
        return batch.ack(error=MUST_CHECK if must_check and has_receipts else error)
    ack = batch.ack(offset=offset)
    return replace(ack, may_be_duplicate=True) if may_be_duplicate else ack


def is_progress(ack: Ack) -> bool:
    """Whether an answer says that events are stored. Copies of the latest values do not count as events."""
    return ack.error is None and not ack.stream.startswith(LATEST_PREFIX)
