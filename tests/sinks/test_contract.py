"""What every sink promises, checked with the first, second, third ... call of I/O failing, until a run is untouched.

Each run copies a partition that is rolled back twice, so that the same offsets hold three different sets of events.
The sink must store every event, overwrite none, set none aside, and never exit. It may store an event twice only
where docs/reference/sink-delivery.md says so.

CI tries some of the faults. The tests marked `long` try all of them, in each pattern.
"""

import itertools
from collections import Counter
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import pytest

from tests.sinks import destinations
from tests.sinks.destinations import DISK_FAULTS
from tests.sinks.mqtt_rig import shorten_pauses
from tests.sinks.proxies import MQTT_FAULTS, POSTGRES_FAULTS, S3_FAULTS, Plan
from tests.sinks.rig import PARTITION, SOURCES, batch_of, event, patiently
from tidegate_sinks.target import TargetUnavailableError

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

EVENTS = [event(number, b'{"n": %d}' % number) for number in range(7)]
FORK = 2
HISTORIES = [
    [replace(EVENTS[number], offset=offset) for offset, number in enumerate(numbers)]
    for numbers in ([0, 1, 2, 3], [0, 1, 4, 5], [0, 1, 6, 2])
]
"""The core loses the events from the offset `FORK` on. At the end, the site sends one of the lost events again."""

DELIVERED = [one.payload for one in (*HISTORIES[0], *HISTORIES[1][FORK:], *HISTORIES[2][FORK:])]

PATTERNS = {"once": range(1), "stretch": range(12), "alternating": range(0, 24, 2), "restart": range(1)}
"""The failing calls, counted from the first. With `restart`, a new sink continues, in batches of another size."""

SINKS = {
    "files": (None, DISK_FAULTS, {("EIO", "once"), ("EIO after success", "restart")}),
    "objects": ("minio", S3_FAULTS, {("404", "restart"), ("request late", "once"), ("500 after success", "once")}),
    "table": ("postgres", POSTGRES_FAULTS, {("answer lost", "once"), ("TRIGGER P0001", "alternating")}),
    "subscription": (
        "mosquitto",
        MQTT_FAULTS,
        {
            *itertools.product(["answer lost", "PUBACK 87", "PUBACK 97", "DISCONNECT 96"], PATTERNS),
            ("CONNACK 89", "stretch"),
        },
    ),
}
"""For each function of `destinations`: the server that it needs, its faults, and the cases that CI runs."""

TIMEOUTS = (
    "tidegate_sinks.parquet.bucket.READ_TIMEOUT_S",
    "tidegate_sinks.postgres.database.TRANSACTION_TIMEOUT_S",
    "tidegate_sinks.mqtt.target.ACKNOWLEDGEMENT_TIMEOUT_S",
)


def cases():
    for sink, (server, faults, in_ci) in SINKS.items():
        assert in_ci <= set(itertools.product(faults, PATTERNS))
        for fault, pattern in itertools.product(faults, PATTERNS):
            marks = [pytest.mark.peer(server)] if server else []
            marks += [] if (fault, pattern) in in_ci else [pytest.mark.long]
            if fault != "silence" or pattern == "once":  # each silence takes a timeout
                yield pytest.param(sink, fault, pattern, marks=marks)


@pytest.fixture(scope="module")
def destination(request, tmp_path_factory):
    with getattr(destinations, request.param)(tmp_path_factory.mktemp(request.param)) as destination:
        yield destination


@asynccontextmanager
async def closed_afterwards(target):
    try:
        yield target
    finally:
        await target.close()
        assert target.counts.rejected == 0


class Copy:
    """Calls a target as the runner does. Its fields are what the consumer group keeps over a restart."""

    def __init__(self):
        self.history, self.committed, self.is_rewound = 0, 0, True

    async def run(self, target, size, attempts):
        starts = await patiently(target.start_offsets, [PARTITION], SOURCES, attempts=attempts)
        if (start := starts.get(PARTITION)) not in {None, "earliest"}:
            checkpoint = await patiently(target.checkpoint, PARTITION, SOURCES["events"], start, attempts=attempts)
            assert checkpoint.offset == start
        offset = {None: self.committed, "earliest": 0}.get(start, start)
        while True:
            if not self.is_rewound:
                await patiently(target.rewind, {PARTITION: FORK}, SOURCES, attempts=attempts)
                self.is_rewound, self.committed, offset = True, FORK, FORK
            while events := HISTORIES[self.history][offset : offset + size]:
                await patiently(target.write, batch_of(events), attempts=attempts)
                self.committed = offset = offset + len(events)
            if self.history == len(HISTORIES) - 1:
                return
            self.history, self.is_rewound = self.history + 1, False


async def copy_events(destination, plan, *, restarts):
    copy = Copy()
    for size in (2, 3):
        async with closed_afterwards(destination.target()) as target:
            attempts = 1 if restarts and size == 2 else 100
            try:
                destination.link.plan = Plan() if destination.is_slow_to_open else plan  # the last test covers that
                await patiently(target.open, attempts=attempts)
                destination.link.plan = plan
                await copy.run(target, size, attempts)
            except TargetUnavailableError:
                if not restarts:
                    raise
                continue
            destination.link.plan = Plan()
            stored = destination.stored()  # this also delivers the requests that are late
            if destination.keeps_offsets:
                assert await target.start_offsets([PARTITION], SOURCES) == {PARTITION: len(HISTORIES[-1])}
            return stored
    pytest.fail("the events are never written")


def check_stored(stored, destination, fault, pattern):
    assert set(stored) == set(DELIVERED), "an event is lost or overwritten"
    if not destination.keeps_offsets:
        arrivals = iter(stored)
        assert all(payload in arrivals for payload in DELIVERED), f"the events never arrived in order: {stored}"
        if not fault.startswith("PUBACK"):  # otherwise the messages that were already sent overtake the refused one
            assert list(dict.fromkeys(stored)) == list(dict.fromkeys(DELIVERED))
    elif (fault, pattern) != ("request late", "restart"):  # S3 has no locks
        assert Counter(stored) == Counter(set(DELIVERED) if destination.drops_resent_events else DELIVERED)


@pytest.mark.parametrize(("destination", "fault", "pattern"), list(cases()), indirect=["destination"], scope="module")
async def test_a_sink_keeps_its_promise_whichever_call_fails(destination, monkeypatch, fault, pattern):
    shorten_pauses(monkeypatch)
    for timeout in TIMEOUTS if fault == "silence" else ():
        monkeypatch.setattr(timeout, 1)
    for first in itertools.count(1):
        print(f"call {first} fails")  # noqa: T201 # pytest shows it if the run fails
        destination.empty()
        plan = Plan(fault, {first + step for step in PATTERNS[pattern]})
        check_stored(await copy_events(destination, plan, restarts=pattern == "restart"), destination, fault, pattern)
        if not plan.hits:
            assert first > 1, "the fault never happened"
            return


@pytest.mark.peer("postgres")
@pytest.mark.parametrize("destination", ["table"], indirect=True)
@pytest.mark.parametrize(
    "fault",
    [
        pytest.param(one, marks=() if one == "answer lost" else pytest.mark.long)
        for one in POSTGRES_FAULTS
        if "TRIGGER" not in one and one != "silence"
    ],
)
async def test_a_sink_creates_its_tables_whichever_call_fails(destination, fault):
    for first in itertools.count(1):
        destination.drop()
        destination.link.plan = plan = Plan(fault, {first})
        async with closed_afterwards(destination.target()) as target:
            with suppress(TargetUnavailableError):
                await target.open()
            destination.link.plan = Plan()
            if destination.has_tables():  # they must be complete
                await target.open()
                await target.start_offsets([PARTITION], SOURCES)
                await target.write(batch_of(EVENTS[:1]))
                assert destination.stored() == [EVENTS[0].payload]
        if not plan.hits:
            assert first > 1, "the fault never happened"
            return
