"""Describes the core's streams, consumer groups and nodes."""

from dataclasses import dataclass

from tidegate.damage import Damage
from tidegate.sink_report import SinkReport
from tidegate_admin.observe.state.model.health import Health
from tidegate_runtime.disks.usage import BackupUsage, NodeUsage
from tidegate_wire.kafka.disk_state import DiskState
from tidegate_wire.kafka.offset_jumps import OffsetJump, count_offsets
from tidegate_wire.uplink.certificate_expiry import CertificateExpiry


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionView:
    """Describes a partition of a stream."""

    stream: str
    partition: int
    leader: int | None
    leader_epoch: int
    replicas: tuple[int, ...]
    in_sync: tuple[int, ...]
    log_start: int
    high_watermark: int
    size_bytes: int | None = None
    rate_per_s: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamView:
    """Describes a stream, which is a Kafka topic."""

    name: str
    partitions: tuple[PartitionView, ...]
    internal: bool = False
    events: int = 0
    """The number of stored records, which is the high watermarks minus the log starts."""
    size_bytes: int | None = None
    rate_per_s: float = 0.0
    history: tuple[float, ...] = ()
    health: Health = Health.OK


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupPartitionView:
    """Holds a consumer group's position in one partition."""

    stream: str
    partition: int
    committed: int | None
    high_watermark: int
    member: str = ""
    log_start: int = 0
    expiring_below: int | None = None
    """The offset below which retention will soon delete events. It is only looked up where a group lags."""
    jumps: tuple[OffsetJump, ...] = ()

    @property
    def expired_events(self) -> int:
        """Events that retention has deleted before the group read them."""
        if self.committed is None or self.committed >= self.log_start:
            return 0
        return count_offsets(self.jumps, self.committed, self.log_start)

    @property
    def expiring_events(self) -> int:
        """Unread events that retention will soon delete."""
        if self.committed is None or not self.expiring_below:
            return 0
        return count_offsets(self.jumps, max(self.committed, self.log_start), self.expiring_below)

    @property
    def lag_events(self) -> int | None:
        """Events between the committed offset and the end."""
        return None if self.committed is None else count_offsets(self.jumps, self.committed, self.high_watermark)


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberView:
    """Describes a member of a consumer group."""

    name: str
    client_id: str
    host: str
    partitions: tuple[tuple[str, int], ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class HeldView:
    """Describes what a stream's default retention keeps for one sink."""

    stream: str
    events: int = 0
    size_bytes: int = 0
    """An estimate from the average size of the stream's events. It is 0 if that is unknown."""
    is_overdue: bool = False
    """Whether some of the events have nearly or wholly used up their retention."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupView:
    """Describes a consumer group."""

    name: str
    state: str
    """Kafka's name of the state: Stable, Empty, PreparingRebalance, CompletingRebalance or Dead."""
    coordinator: int | None
    members: tuple[MemberView, ...] = ()
    partitions: tuple[GroupPartitionView, ...] = ()
    lag_events: int | None = None
    lag_s: float | None = None
    """How long ago the event that it reads next was written; 0 at the end."""
    sink_reports: tuple[SinkReport, ...] = ()
    """If the group is a sink, the last reports of its processes, the newest first."""
    held: tuple[HeldView, ...] = ()
    """If the group is a sink, the streams in which it lags and whose retention waits for it."""
    rate_per_s: float = 0.0
    history: tuple[float, ...] = ()
    health: Health = Health.UNKNOWN


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeView:
    """Describes a node of the core."""

    node_id: int
    address: str
    reachable: bool
    is_controller: bool = False
    leads: int = 0
    """Partitions that it leads."""
    replicas: int = 0
    behind: int = 0
    """The number of its replicas that are not in sync."""
    usage: NodeUsage | None = None
    """How fast its disk fills. Apache Kafka and nodes of earlier versions don't report that."""
    disk_used_bytes: int | None = None
    disk_free_bytes: int | None = None
    disk_total_bytes: int | None = None
    disk_state: DiskState = DiskState.OK
    answer_ms: float | None = None
    """How long its last answer took."""
    damage: tuple[Damage, ...] = ()
    certificates: tuple[CertificateExpiry, ...] = ()
    health: Health = Health.UNKNOWN


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupsView:
    """Describes the daily backups of this machine."""

    folder: str
    time_ms: int
    """When the last one was made."""
    machine: str
    usage: BackupUsage
    dumps_bytes: int = 0
    """The size of the last one's database dumps."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Election:
    """Records a change of a partition's leader that happened while the monitor was running."""

    at_ms: int
    stream: str
    partition: int
    epoch: int
    leader: int | None
    before: int | None
