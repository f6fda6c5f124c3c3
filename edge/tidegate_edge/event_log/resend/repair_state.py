"""Defines how far a stream is repaired after a loss in the core. It is a row of `meta`. No I/O."""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from tidegate_wire.uplink.receipts import Resend
from tidegate_wire.uplink.resumption import Delivered

REPORTED_MS: Final = 86_400_000
"""How long a repair is still reported after its end."""


class Missing(NamedTuple):
    """The events of a stream that the core has lost at once."""

    first: int
    last: int
    """A range of sequences that covers them all."""
    events: int
    from_ms: int
    """The first of them was received at this time or later. It is 0 if that is unknown."""
    resend_from: int
    """From this sequence on, the edge has delivered them itself and may have kept them."""
    is_counted: bool = True
    """False if the loss reaches back beyond the receipts, so that more than `events` may be missing."""
    is_inherited: bool = False
    """Whether a later copy of this log has delivered some of them."""


class Withheld(NamedTuple):
    """Missing events that are in a loss record, and that the edge still has."""

    first: int
    last: int
    """The range of that loss record."""
    resend_from: int
    events: int
    """About how many of them are kept."""
    missing: int
    """How many the core lacks, kept or not."""


class Rewinding(NamedTuple):
    """The steps after a rewind, which take the events that the core still has out of the backlog again."""

    held: tuple[Delivered, ...]
    next_sequence: int
    events: int
    """How many of the rewound events are still in the backlog."""
    missing: Missing | None
    """What is to be compared with `events` at the end, or None if loss records cover it already."""
    gone_last: int = 0
    """No missing event after this sequence was gone at the rewind."""
    withheld: int = 0
    """If the resend waits for a command, about how many missing events are kept. That includes the rewound ones."""


class Repair(NamedTuple):
    """A stream's last repair. The counts, `held_ms` and `lost_ms` are those of `Resend`."""

    cause: str = ""
    noticed_ms: int = 0
    changed_ms: int = 0
    returned: int = 0
    waiting: int = 0
    lost: int = 0
    given_up: int = 0
    """The withheld events of this and all earlier repairs that can no longer be resent."""
    last: int = 0
    """The resend has ended once the backlog begins after this sequence."""
    withheld_reason: str = ""
    is_released: bool = False
    """Whether an operator has asked for the withheld events, and the stream is not rewound yet."""
    held_ms: int = 0
    lost_ms: int = 0
    withheld: tuple[Withheld, ...] = ()
    recovering: tuple[Withheld, ...] = ()
    """Released events that wait. Once they are stored, a further record corrects their loss record."""
    rewinding: Rewinding | None = None
    regained: tuple[Delivered, ...] = ()
    """Ranges that the core has again after a further restore, and that have yet to be taken out of the backlog."""

    @property
    def has_steps(self) -> bool:
        """Whether the backlog may have events that the core has, so that the stream must not send yet."""
        return self.rewinding is not None or bool(self.regained)

    @classmethod
    def decode(cls, stored: Sequence[Any]) -> Repair:
        """Read the row."""
        *plain, withheld, recovering, steps, regained = stored
        rewinding = None
        if steps is not None:
            held, next_sequence, events, missing, *counts = steps
            ranges = tuple(Delivered(*one) for one in held)
            rewinding = Rewinding(ranges, next_sequence, events, missing and Missing(*missing), *counts)
        return cls(*plain)._replace(
            withheld=tuple(Withheld(*one) for one in withheld),
            recovering=tuple(Withheld(*one) for one in recovering),
            rewinding=rewinding,
            regained=tuple(Delivered(*one) for one in regained),
        )

    def as_of(self, first_delivered: int, first_kept: int) -> Repair:
        """Return the repair once events that have left the log without being resent count as lost."""
        withheld = tuple(
            one._replace(events=min(one.events, one.last + 1 - first_delivered))
            for one in self.withheld
            if one.last >= first_delivered
        )
        gone = sum(one.events for one in self.withheld) - sum(one.events for one in withheld)
        waiting = self.waiting if first_kept <= self.last else 0
        lost = self.lost + gone + self.waiting - waiting
        return self._replace(withheld=withheld, waiting=waiting, lost=lost, given_up=self.given_up + gone)

    def report(self, stream: str, now_ms: int) -> Resend | None:
        """Return what a status report says about the repair, if anything."""
        withheld = sum(one.events for one in self.withheld)
        if not self.noticed_ms or not (self.waiting or withheld or now_ms - self.changed_ms < REPORTED_MS):
            return None
        return Resend(
            stream=stream,
            cause=self.cause,
            noticed_ms=self.noticed_ms,
            returned=self.returned,
            waiting=self.waiting + (withheld if self.is_released else 0),
            withheld=0 if self.is_released else withheld,
            withheld_reason=self.withheld_reason if withheld and not self.is_released else "",
            lost=self.lost,
            held_ms=self.held_ms,
            lost_ms=self.lost_ms,
        )


NO_REPAIR: Final = Repair()
