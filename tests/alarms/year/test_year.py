"""No alarm is missed or false in a chain of shops where everything goes wrong, and every alarm is delivered."""

from collections import Counter
from itertools import groupby
from random import Random

import pytest

from tests.alarms.year import depot, equipment
from tests.alarms.year.destinations import OTHER_SETTINGS, RECIPIENTS, ROUTES, wrong_messages, wrong_routes
from tests.alarms.year.incidents import wrong_incidents
from tests.alarms.year.notices import wrong_notices
from tests.alarms.year.oracle import Oracle
from tests.alarms.year.recipient import FAULTS, Recipient, mutes_on, routed
from tests.alarms.year.service import Service
from tests.alarms.year.world import DAY, EDITS, LAYOUTS, MINUTE, SITE_TROUBLES, TROUBLES, World

KINDS = {
    *(*EDITS, *SITE_TROUBLES, *LAYOUTS, *ROUTES, *equipment.EDITS, *equipment.FATES),
    *(kind for own in (*TROUBLES.values(), *equipment.TROUBLES.values()) for kind in own),
    *(f"message {outcome}" for outcome in FAULTS),
    *(f"alarms of {rule}" for rule in ("warm", "thawing", "silent", "status", *equipment.RULES)),
    *("put back", "unchanged", "crash", "events read again", "alarms open after an edit", "muted", "sent after a mute"),
    *("notices for one site", "notices for all sites", "misfits that need a notice", "alarms with checked values"),
    *("deaths reported before forgetting", "deaths reported at forgetting", "rules without a destination"),
    "deaths of a guard",
    "long outage",
}
AT_LEAST = Counter(
    {f"{kind}, during an incident": 5 for kind in depot.TROUBLES}
    | {f"{part}: incidents that were told": 10 for part in depot.MODELS}
    | {f"{part}: incidents that were hidden": 10 for part in ("units", "words")}
    | {"backlog: incidents that were told": 800, "words: alarms that the next one replaced": 10}
)


def simulate(world):
    service, recipients = Service(world), [Recipient(world, name) for name in RECIPIENTS]
    for day, ticks in groupby(world.ticks, lambda tick: tick.time // DAY):
        of_day = mutes_on(world, day * DAY)
        for tick in ticks:
            service.run(tick)
            mutes = [one for one in of_day if one.from_ms <= tick.time]
            for recipient in recipients:
                recipient.run(tick, service, mutes)
    return service, {one.name: one.inbox for one in recipients}


@pytest.mark.parametrize(
    ("interval_minutes", "days", "calm_days", "seed"),
    [
        pytest.param([10, 20, 20, *[60] * 6], 16, 1, 1, id="9 shops and a depot for 16 days"),
        pytest.param(
            [20, *[60] * 39],
            365,
            14,
            2,
            id="40 shops and a depot for a year",
            marks=[pytest.mark.long, pytest.mark.timeout(3600)],
        ),
    ],
)
def test_no_alarm_is_missed_false_or_undelivered(interval_minutes, days, calm_days, seed):
    world = World(Random(seed), [one * MINUTE for one in interval_minutes], days, calm_days * DAY)
    equipment.equip(world)
    depot.add_depot(world)
    service, inboxes = simulate(world)
    oracle = Oracle(world, service.records)
    faults = [*oracle.wrong_alarms(), *wrong_notices(oracle, service.notices), *wrong_messages(oracle, inboxes)]
    for destinations in OTHER_SETTINGS:
        faults += wrong_routes(oracle, destinations, routed(destinations, oracle.raises, world.ticks[0].labels))
    untrue, checked = wrong_incidents(world, service.records, service.notices)
    counts = world.counts + oracle.counts + checked
    print(*(f"{number:>9,} {kind}" for kind, number in sorted(counts.items())), sep="\n")  # noqa: T201
    assert faults + untrue == []
    assert AT_LEAST - counts == Counter()
    assert KINDS - counts.keys() == set()
    assert counts["alarms with checked times, without tolerance"] > 0.8 * counts["alarms with checked times"]
