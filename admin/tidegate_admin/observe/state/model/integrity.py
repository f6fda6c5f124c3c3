"""Describes which events have arrived, which are lost, and which are being resent."""

from dataclasses import dataclass

from tidegate.watermarks.lost_periods import LostPeriod, UnknownPeriod
from tidegate_admin.observe.state.model.health import Health
from tidegate_wire.uplink.event import LOSS_STREAM
from tidegate_wire.uplink.receipts import Resend


@dataclass(frozen=True, slots=True, kw_only=True)
class IntegrityRow:
    """Compares what one edge acknowledged in one stream with what the monitor read back."""

    edge: str
    stream: str
    acknowledged: int
    """The last sequence that the edge stored (and so acknowledged)."""
    committed: int
    """The last sequence up to which everything is with the core, or written down as lost."""
    buffered: int
    read: int
    """The distinct events that the monitor read back, from `read_from` up to what the edge's last report covers."""
    read_from: int | None
    """The first sequence that the monitor read; None: none yet."""
    read_to: int | None
    gaps: int
    """Sequences between `read_from` and `read_to` that did not come, and that no loss record explains."""
    doubles: int
    out_of_order: int
    lost: int
    """Accounted for by loss records."""
    health: Health
    compared: bool = True
    """False while something is open: the edge has not reported, reading is behind, or a gap may yet be filled."""
    read_after_report: int = 0
    """Newer events that were read back too. They are kept apart so that the other counts describe one moment."""
    restored: bool = False
    """Whether the edge numbered new events from an earlier sequence, because its log was restored from a backup."""
    resent: int = 0
    """The events of that backup's backlog that the core already had."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LossView:
    """Describes a loss record: a range of events that an edge dropped, or that the core lost."""

    edge: str
    stream: str
    first_sequence: int
    last_sequence: int
    count: int
    reason: str
    at_ms: int
    cause: str = ""
    """The `Shortfall`, if the core lost the events. The range may then be wider than `count`."""
    from_ms: int | None = None
    to_ms: int | None = None
    """The period in which the edge received them, as far as it is known."""
    kept: int = 0
    """How many of them the edge still has, and withholds."""
    recovered: int = 0
    """If this is not 0, the record reports no loss. That many events of the same range have been resent."""

    @property
    def key(self) -> tuple[str, str, int, int]:
        """What a record with `recovered` has in common with the loss."""
        return self.edge, self.stream, self.first_sequence, self.last_sequence


@dataclass(frozen=True, slots=True, kw_only=True)
class RepairView:
    """Describes a loss in the core, and how far the sites have repaired it."""

    restore: LostPeriod | None
    """The times of the backup and of its restore. It is None if only the sites have noticed the loss."""
    sites: int
    checked: int
    """How many sites have compared their receipts with the core."""
    unheard: tuple[str, ...] = ()
    """The sites that have not reported since the restore."""
    unchecked: tuple[UnknownPeriod, ...] = ()
    """The sites that can't tell what the restore has lost."""
    unproven: tuple[str, ...] = ()
    """For a loss that no restore explains, the sites that could not check, or that have been offline since."""
    resends: tuple[tuple[str, Resend], ...] = ()
    """Each with its site."""
    missing: tuple[LossView, ...] = ()
    """The loss records of the events that are lost or withheld."""

    @property
    def returned(self) -> int:
        """The events that the core has again."""
        return sum(one.returned for _, one in self.resends if one.stream != LOSS_STREAM)

    @property
    def waiting(self) -> int:
        """The events that the sites will resend by themselves."""
        return sum(one.waiting for _, one in self.resends)

    @property
    def withheld(self) -> int:
        """The events that the sites resend at the operator's command."""
        return sum(one.withheld for _, one in self.resends)

    @property
    def lost(self) -> int:
        """The events that no site has any more."""
        recorded = sum(max(0, one.count - one.kept) for one in self.missing)
        return max(recorded, sum(one.lost for _, one in self.resends))

    @property
    def unknown(self) -> list[str]:
        """The sites of which nobody can say what is missing."""
        return [*(one.edge for one in self.unchecked), *self.unproven]

    @property
    def is_whole(self) -> bool:
        """Whether the core is known to have every event again."""
        return self.checked == self.sites and not (self.missing or self.waiting or self.withheld or self.lost)
