"""Asks sites to resend the events that the core has lost, and that they withhold."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from tidegate_admin.rollout.engine import Cluster, Event, Pace, Request, Rollout
from tidegate_admin.rollout.outcomes import SiteOutcome, Status
from tidegate_admin.sites.selection import SiteSelection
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


async def resend_withheld(
    cluster: Cluster,
    selection: SiteSelection,
    streams: Sequence[str],
    pace: Pace,
    on_outcome: Callable[[SiteResend], None],
) -> list[SiteResend]:
    """Release the withheld events of these streams, or of all. A site that is offline gets the request on its return.

    Raises:
        TidegateError: a site is unknown, or the core fails or refuses.
    """

    def take(event: Event) -> None:
        if isinstance(event, SiteOutcome):
            on_outcome(_read(event))

    async with cluster.fleet() as fleet:
        payloads = dict.fromkeys(selection.among(fleet.sites, cluster.login), (to_json({"streams": list(streams)}),))
        return list(map(_read, await Rollout(fleet, Request(RESEND_HANDLER, payloads), pace, take).run()))


def _read(outcome: SiteOutcome) -> SiteResend:
    if outcome.status is not Status.ANSWERED:
        return SiteResend(outcome.site, outcome.status, outcome.reason)
    events = lenient_fields(outcome.answers[0]).get("events")
    if not isinstance(events, dict) or any(number_in(events, stream) is None for stream in events):
        return SiteResend(outcome.site, Status.FAILED, _UNREADABLE)
    return SiteResend(outcome.site, outcome.status, events={stream: n for stream, n in events.items() if n})
