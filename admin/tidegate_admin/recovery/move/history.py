"""Decides from the last record of `tidegate.moves` on each cluster whether a move may run, and how. No I/O.

A move overwrites the new cluster's state with the old cluster's. That is right only if the old cluster has the newest
state, and the records themselves can't show that: a cluster that the gateway left last year looks complete. So each
move writes "started" to both clusters before it copies, and "finished" afterwards, first to the old cluster. A cluster
is *closed* to bridges if the gateway has left it, or if a move to it has started and not finished.

For example, the operator runs the command for a move from A to B:

    last record on A    last record on B    result
    none                none                UNKNOWN: the move runs if B has no other gateway's state
    A to B, started     A to B, started     FORMER: the move was interrupted, and continues
    A to B, finished    A to B, started     FORMER: it was interrupted just before its last write
    A to B, finished    A to B, finished    CURRENT: B is in use, so only commands that reached A late are copied
    B to A, finished    B to A, finished    FORMER: this is a move back, and B's older copy is updated
    A to C, finished    any                 refused, because C has newer state than A
    A to B, finished    B to C, finished    refused, for the same reason
    C to A, started     any                 refused, because A has only part of the state
"""

from enum import Enum, auto

from tidegate_wire.errors import RefusedError
from tidegate_wire.moves import MoveRecord, Step


class Destination(Enum):
    """What the new cluster is to this gateway."""

    UNKNOWN = auto()
    """Nothing says that state on it belongs to this gateway."""
    FORMER = auto()
    """The gateway has left it, or has begun to move there. Its state is an older copy, which no bridge changes."""
    CURRENT = auto()
    """The gateway has already moved there. Its state is newer than the old cluster's, and must not be replaced."""


def gateway_of(old_id: str, old_last: MoveRecord | None) -> str:
    """Return the id of the gateway that uses the old cluster."""
    return old_id if old_last is None else old_last.gateway


def judge(old_id: str, old_last: MoveRecord | None, new_id: str, new_last: MoveRecord | None) -> Destination:
    """Classify the new cluster, given the id and the last record of each cluster.

    Raises:
        RefusedError: the old cluster does not have the gateway's newest state.
    """
    is_former = new_last is not None and new_last.gateway == gateway_of(old_id, old_last) and new_last.closes(new_id)
    if old_last is not None and old_last.closes(old_id):
        if old_last.new_cluster == old_id:
            raise RefusedError(
                "an earlier move to the old cluster is not finished, so it has only part of the gateway's state",
                hint="finish that move first, by running its command again",
            )
        if old_last.step is Step.FINISHED:
            if old_last.new_cluster != new_id:
                raise _moved_on(old_last)
            if new_last is not None and not new_last.closes(new_id):
                return Destination.CURRENT
            if new_last is not None and new_last.old_cluster != old_id:
                raise _moved_on(new_last)
    return Destination.FORMER if is_former else Destination.UNKNOWN


def _moved_on(last: MoveRecord) -> RefusedError:
    return RefusedError(
        f"the old cluster's state is outdated, because the gateway has since moved to {last.new_address}",
        hint="move the gateway from the cluster that it uses now",
    )
