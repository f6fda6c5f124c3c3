"""Asks sites to resend the events that the core has lost, and that they withhold."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.streams import maybe_compacted
from tidegate_admin.fleet.rollout.engine import Cluster, Event, Pace, Rollout, SiteRequest
from tidegate_admin.fleet.rollout.outcomes import SiteOutcome, Status
from tidegate_admin.fleet.sites.selection import SiteSelection
from tidegate_wire.uplink.json_fields import lenient_fields, number_in, to_json
from tidegate_wire.uplink.receipts import RESEND_HANDLER

_UNREADABLE: Final = "its answer can't be read; `tidegate status` shows whether it resends"


@dataclass(frozen=True, slots=True)
class SiteResend:
    """What one site will resend."""

    site: str
    status: Status
    reason: str = ""
    events: Mapping[str, int] = field(default_factory=dict)
    """For `ANSWERED`, how many events of each stream."""
    withheld: Mapping[str, int] = field(default_factory=dict)
    """The same for the compacted streams that were left out."""


async def resend_withheld(
    cluster: Cluster,
    selection: SiteSelection,
    streams: Sequence[str],
    pace: Pace,
    on_outcome: Callable[[SiteResend], None],
    *,
    with_compacted: bool = False,
) -> list[SiteResend]:
    """Release the withheld events of these streams, or of all. A site that is offline gets the request on its return.

    Compacted streams are left out by default. The events arrive after later ones, which compaction would then delete.

    Raises:
        TidegateError: a site is unknown, or the core fails or refuses.
    """

    def take(event: Event) -> None:
        if isinstance(event, SiteOutcome):
            on_outcome(_read(event))

    async with cluster.fleet() as fleet:
        request = to_json({"streams": list(streams), "except": [] if with_compacted else await _compacted(cluster)})
        payloads = dict.fromkeys(selection.among(fleet.sites, cluster.login), (request,))
        return list(map(_read, await Rollout(fleet, SiteRequest(RESEND_HANDLER, payloads), pace, take).run()))


async def _compacted(cluster: Cluster) -> list[str]:
    async with KafkaAdmin(cluster.core, login=cluster.login.resolve()) as admin:
        names = [name for name in (await admin.describe_cluster()).topics if not name.startswith(("tidegate.", "__"))]
        return sorted(await maybe_compacted(admin, names))


def _read(outcome: SiteOutcome) -> SiteResend:
    if outcome.status is not Status.ANSWERED:
        return SiteResend(outcome.site, outcome.status, outcome.reason)
    fields = lenient_fields(outcome.answers[0])
    events, withheld = _counts(fields.get("events")), _counts(fields.get("withheld", {}))
    if events is None or withheld is None:
        return SiteResend(outcome.site, Status.FAILED, _UNREADABLE)
    return SiteResend(outcome.site, outcome.status, events=events, withheld=withheld)


def _counts(by_stream: object) -> dict[str, int] | None:
    if not isinstance(by_stream, dict) or any(number_in(by_stream, stream) is None for stream in by_stream):
        return None
    return {stream: count for stream, count in by_stream.items() if count}
