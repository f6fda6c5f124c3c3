"""Tests which receipts an edge sends in a handshake, and what it concludes from the bridge's verdicts."""

from dataclasses import replace

import pytest

from tests.edge.window_script import a_batch
from tidegate_edge.event_log.resend.receipts import (
    EXTRA_PER_PARTITION,
    NOWHERE,
    TRAILS_MAX,
    Former,
    Mark,
    Place,
    Receipts,
    Trail,
)
from tidegate_edge.stream_policy import StreamPolicy
from tidegate_edge.uplink.checks import HELLO_SAMPLES, REASON_LENGTH_MAX, Checks, Finding
from tidegate_edge.uplink.window import Window
from tidegate_wire.uplink.messages import StreamInfo, Welcome
from tidegate_wire.uplink.receipts import (
    NEEDS_SAMPLES,
    UNKNOWN,
    Check,
    Receipt,
    ReceiptAnswer,
    Sample,
    Shortfall,
    StreamReceipts,
)

HERE, EARLIER = Place("a", "topic"), Place("earlier", "earlier topic")


def trail(producer_id, partition=0, records=20, start=0):
    """Return a trail with batches of 10 records. Each batch's offset is 100 more than its base sequence."""
    batches = (Mark(end, end, 0, 10, end + 90) for end in range(start + 10, records + 1, 10))
    return Trail(producer_id, partition, 0, (Mark(start, start), *batches))


def newest(producer_id, partition=0):
    return Receipt(partition, producer_id, 20, (Sample(10, 110),))


def whole(producer_id, partition=0, records=20):
    return Receipt(partition, producer_id, records, tuple(Sample(base, base + 100) for base in range(0, records, 10)))


ONE = Receipts(HERE, (trail(7),))
THREE = Receipts(HERE, (trail(6), trail(7), trail(7, 1)))
AFTER_A_LOSS = ONE._replace(former=Former(EARLIER, (trail(7, records=40),)))


class RecordingWindow(Window):
    def __init__(self, **fields):
        super().__init__(linger_ms=0, **fields)
        self.hellos_ms, self.lost = [], {}

    def hello_by(self, time_ms):
        self.hellos_ms.append(time_ms)
        super().hello_by(time_ms)

    def repair(self, name, held):
        self.lost[name] = held
        super().repair(name, held)


class Rig:
    """The checks of a newly connected edge. Each keyword names a stream and gives its receipts."""

    def __init__(self, *in_flight, cluster="a", policies=None, owes=False, **receipts):
        self.receipts, self.confirmed = receipts, []
        self.owes = dict.fromkeys(receipts, owes)
        streams = [(name, False) for name in receipts]
        self.window = RecordingWindow(streams=streams, in_flight=in_flight, cluster=cluster, policies=policies)
        self.checks = Checks(self.window, receipts, receipts.__getitem__, self.owes.__getitem__, self.confirmed.append)
        self.stream = self.window._streams["events"]
        self.checks.doubt()

    def welcome(self, *held, cause=Shortfall.ROLLED_BACK, reason="", **fields):
        """Answer with these counts for `events`, and without a verdict for the other streams."""
        verdicts = {"events": ReceiptAnswer(held, cause, reason)} if held else {}
        streams = tuple(StreamInfo(name=name, partitions=2) for name in self.receipts)
        usual = {"streams": streams, "cluster": "a", "verdicts": verdicts}
        limits = {"batch_bytes_max": 1, "window_batches_max": 1}
        self.checks.welcomed(Welcome(session="s", producer_id=None, producer_epoch=0, **limits, **usual | fields))

    def handshake(self, *held, **fields):
        """Return the receipts that the edge has sent for `events`."""
        asked = self.checks.ask()[1].get("events")
        self.welcome(*held, **fields)
        return asked and asked.receipts

    def state(self, name="events"):
        stream = self.window._streams[name]
        return "repairing" if stream.repair else "paused" if stream.is_paused else "sending"

    def finding(self):
        assert self.state() == "repairing"
        return self.checks.begin_repair("events")


def test_a_stream_is_paused_until_the_core_has_its_newest_receipt_in_each_partition():
    rig = Rig(events=THREE)
    assert (rig.state(), rig.checks.is_open("events")) == ("paused", True)
    assert rig.checks.ask() == ("a", {"events": StreamReceipts("topic", (newest(7), newest(7, 1)))})
    assert (rig.checks.unproven, rig.confirmed) == ({"events": Check.PENDING}, [])
    rig.stream.doubted_events = 3
    rig.welcome()
    assert (rig.state(), rig.checks.is_open("events"), rig.confirmed) == ("sending", False, ["events"])
    assert (rig.checks.unproven, rig.checks.next_check_ms(5.0), rig.checks.place("events")) == ({}, None, HERE)
    assert (rig.stream.doubted_events, rig.window.possible_duplicates) == (0, 0)
    assert not rig.checks.is_open("absent")
    assert not rig.checks.is_sound("absent")


def test_a_stream_without_receipts_passes_without_a_question():
    rig = Rig(events=Receipts())
    assert rig.checks.ask() == ("", {})
    rig.welcome(topic_ids={"events": "new"})
    assert (rig.state(), rig.confirmed, rig.checks.place("events")) == ("sending", ["events"], Place("a", "new"))
    rig.handshake(cluster="b")
    assert (rig.confirmed, rig.checks.place("events")) == (["events"] * 2, Place("b", ""))
    rig.owes["events"] = True
    rig.handshake()
    assert rig.confirmed == ["events"] * 2


def test_a_stream_passes_if_its_receipts_are_gone_before_the_deep_check():
    rig = Rig(events=ONE)
    rig.handshake(10)
    rig.receipts["events"] = Receipts()
    rig.handshake()
    assert rig.state() == "sending"


@pytest.mark.parametrize("held", [0, 19, NEEDS_SAMPLES])
def test_a_shortfall_is_checked_with_all_receipts_and_then_repaired(held):
    rig = Rig(events=THREE)
    rig.handshake(held, 20)
    assert (rig.state(), rig.checks.next_check_ms(5.0), rig.checks.place("events")) == ("paused", 5.0, NOWHERE)
    assert rig.handshake(20, held, 25) == (whole(6), whole(7), whole(7, 1))
    assert rig.finding() == Finding(Shortfall.ROLLED_BACK, {(7, 0): max(0, held)})
    assert (rig.window.lost, rig.confirmed) == ({"events": {(7, 0): max(0, held)}}, [])
    assert rig.checks.unproven == {"events": Check.PENDING}


def test_a_stream_goes_on_if_the_deep_check_finds_everything():
    rig = Rig(events=ONE)
    rig.handshake(10)
    rig.handshake(20)
    assert (rig.state(), rig.confirmed) == ("sending", ["events"])


def test_only_batches_in_flight_that_the_core_lacks_in_a_short_partition_are_absent():
    chains = [(7, 0), (8, 0), (9, 0), (10, 0), (8, 1)]
    batches = [replace(a_batch(at, producer_id=chain[0]), partition=chain[1]) for at, chain in enumerate(chains, 1)]
    rig = Rig(*batches, events=ONE)
    rig.handshake(0)
    asked = rig.handshake(0, 0, 1, UNKNOWN, 0)
    assert asked == (whole(7), Receipt(0, 8, 0), Receipt(0, 9, 0), Receipt(0, 10, 0), Receipt(1, 8, 0))
    assert rig.finding() == Finding(Shortfall.ROLLED_BACK, {(7, 0): 0}, absent=frozenset({(8, 0), (10, 0)}))
    assert rig.window.lost == {"events": {(7, 0): 0, (8, 0): 0, (10, 0): 0}}


def test_batches_in_flight_for_another_cluster_are_not_asked_about():
    rig = Rig(a_batch(1), cluster="b", events=ONE)
    rig.handshake(0)
    assert rig.handshake() == (whole(7),)


@pytest.mark.parametrize(("offset", "sample"), [(120, Sample(20, 120)), (None, Sample(10, 110))])
def test_a_stored_batch_is_asked_about_before_it_is_settled(offset, sample):
    rig = Rig(a_batch(1, base=20, producer_id=7), events=ONE)
    rig.handshake()
    (flight,) = rig.window.flights("events")
    flight.fate, flight.offset = "stored", offset
    assert rig.checks.ask() == ("a", {"events": StreamReceipts("topic", (Receipt(0, 7, 30, (sample,)),))})


def test_a_stored_batch_can_push_out_the_oldest_trail_before_it_is_settled():
    trails = tuple(trail(producer_id) for producer_id in range(TRAILS_MAX + EXTRA_PER_PARTITION))
    rig = Rig(a_batch(1, producer_id=500), events=Receipts(HERE, (*trails[:-1], trail(499, records=590))))
    rig.handshake(UNKNOWN)
    rig.window.flights("events")[0].fate = "stored"
    assert [receipt.producer_id for receipt in rig.handshake()] == [*range(1, len(trails) - 1), 499, 500]


def test_a_stream_keeps_its_place_in_a_handshake_that_has_not_checked_it():
    rig = Rig(events=ONE, other=ONE._replace(place=EARLIER))
    rig.handshake()
    assert rig.handshake(cluster="b") is None
    assert rig.checks.place("events") == HERE


def test_a_stream_keeps_its_place_in_a_handshake_from_before_its_repair():
    rig = Rig(events=Receipts())
    rig.handshake()
    rig.checks.ask()
    rig.checks.release(5.0, "events")
    rig.checks.repaired(6.0, "events")
    rig.welcome(cluster="b")
    assert rig.checks.place("events") == Place("a", "")


def test_a_late_ack_voids_the_verdict_of_a_paused_stream_only():
    rig = Rig(events=ONE)
    for records, state, confirmed in ((30, "paused", []), (30, "sending", ["events"]), (40, "sending", ["events"] * 2)):
        rig.checks.ask()
        rig.receipts["events"] = Receipts(HERE, (trail(7, records=records),))
        rig.welcome()
        assert (rig.state(), rig.confirmed) == (state, confirmed)


def test_a_passed_stream_goes_on_but_is_unproven_while_it_is_checked_again():
    rig = Rig(events=ONE)
    rig.handshake()
    rig.checks.ask()
    rig.checks.stored("events")
    assert (rig.state(), rig.checks.unproven, rig.confirmed) == ("sending", {"events": Check.PENDING}, ["events"])
    rig.welcome(10)
    assert rig.state() == "paused"


def test_a_doubt_voids_the_pending_answer_and_keeps_a_deep_check_deep():
    rig = Rig(events=ONE, other=ONE)
    rig.handshake(10)
    rig.checks.ask()
    assert rig.checks.doubt() is True
    rig.welcome()
    assert (rig.state(), rig.state("other"), rig.checks.place("events")) == ("paused", "paused", NOWHERE)
    assert rig.checks.doubt() is False
    assert [asked.receipts for asked in rig.checks.ask()[1].values()] == [(whole(7),), (newest(7),)]
    rig.welcome(20, refused_streams={"other": "no right"})
    assert rig.checks.doubt() is True


def test_a_doubt_cancels_a_repair_only_before_it_runs():
    rig = Rig(events=ONE)
    rig.handshake(20, cause=Shortfall.MOVED)
    assert (rig.checks.doubt(), rig.state()) == (True, "paused")
    rig.handshake(20, cause=Shortfall.MOVED)
    assert rig.finding() == Finding(Shortfall.MOVED)
    assert (rig.checks.doubt(), rig.state()) == (False, "repairing")
    rig.checks.repaired(5.0, "events")
    assert (rig.state(), rig.window.hellos_ms, rig.window._now_ms) == ("paused", [5.0], 5.0)
    rig.handshake()
    assert (rig.checks.doubt(), rig.state()) == (True, "paused")


def test_a_resumed_repair_is_not_interrupted_and_holds_up_no_other_stream():
    rig = Rig(events=Receipts(), other=ONE)
    rig.checks.resume("events")
    rig.checks.doubt()
    rig.receipts["events"] = ONE
    rig.handshake()
    assert rig.checks.ask() == ("a", {"other": StreamReceipts("topic", (newest(7),))})
    rig.welcome()
    rig.receipts["events"] = Receipts()
    assert (rig.state("other"), rig.checks.unproven) == ("sending", {"events": Check.PENDING})
    assert (rig.finding(), rig.checks.is_open("events")) == (Finding(), True)


def test_a_repair_holds_up_no_later_check_of_another_stream():
    rig = Rig(events=ONE, other=ONE)
    rig.handshake(20, cause=Shortfall.MOVED)
    assert list(rig.checks.ask()[1]) == ["other"]


@pytest.mark.parametrize(("cause", "duplicates"), [(Shortfall.DELETED, 0), (Shortfall.ROLLED_BACK, 3)])
def test_only_a_deleted_stream_takes_back_its_possible_duplicates(cause, duplicates):
    rig = Rig(events=ONE)
    rig.stream.doubted_events = rig.window._chains.possible_duplicates = 3
    rig.handshake(0, cause=cause)
    rig.handshake(0, cause=cause)
    assert (rig.finding().cause, rig.window.possible_duplicates) == (cause, duplicates)


def test_an_unknown_result_confirms_nothing_and_is_checked_again_with_every_trail_ever_more_rarely():
    rig = Rig(events=THREE)
    rig.handshake(UNKNOWN, 20, reason="no right to read")
    rig.checks.stored("events")
    assert (rig.state(), rig.checks.is_open("events"), rig.confirmed) == ("sending", False, [])
    assert (rig.checks.unproven, rig.checks.trouble) == ({"events": Check.UNKNOWN}, "events: no right to read")
    assert [rig.checks.next_check_ms(5.0) for _ in range(2)] == [60_005.0, 120_005.0]
    assert rig.handshake(UNKNOWN, 20, 20) == (newest(6), newest(7), newest(7, 1))
    assert (rig.confirmed, rig.checks.next_check_ms(5.0)) == (["events"], None)
    assert rig.handshake(20, UNKNOWN, reason="x" * 1_000) == (newest(7), newest(7, 1))
    assert (rig.checks.next_check_ms(5.0), len(rig.checks.trouble)) == (60_005.0, REASON_LENGTH_MAX)


def test_a_verdict_with_a_wrong_number_of_counts_is_unknown():
    rig = Rig(events=THREE)
    rig.handshake(0)
    assert (rig.checks.trouble, rig.confirmed) == ("events: the bridge's answer does not fit the receipts", [])


def test_a_refused_stream_stays_paused_without_further_handshakes():
    rig = Rig(events=ONE)
    rig.handshake()
    rig.handshake(refused_streams={"events": "no right"})
    assert (rig.state(), rig.confirmed, rig.checks.next_check_ms(5.0)) == ("paused", ["events"], None)
    assert rig.checks.unproven == {"events": Check.UNKNOWN}
    assert rig.checks.trouble == "events: the bridge refuses the stream"


def test_the_repair_of_a_loss_ends_the_checks_of_older_trails():
    rig = Rig(events=THREE)
    rig.handshake(UNKNOWN, UNKNOWN)
    rig.handshake(10, 20, 20)
    rig.handshake(10, 20, 20)
    rig.checks.repaired(5.0, "events")
    assert rig.handshake() == (newest(7), newest(7, 1))


def test_a_hello_is_about_one_cluster_and_takes_waiting_streams_first_by_priority():
    rig = Rig(events=ONE, urgent=ONE._replace(place=EARLIER), policies={"urgent": StreamPolicy(priority=9)})
    assert rig.checks.ask() == ("earlier", {"urgent": StreamReceipts("earlier topic", (newest(7),))})
    rig.welcome()
    assert (rig.state(), rig.checks.place("events"), rig.confirmed) == ("paused", NOWHERE, ["urgent"])
    assert rig.handshake() == (newest(7),)
    assert rig.confirmed == ["urgent", "events"]


@pytest.mark.parametrize(("without_samples", "streams"), [(1, 3), (2, 2)])
def test_a_hello_takes_no_further_stream_at_its_limit(without_samples, streams):
    trails = [trail(7, partition) for partition in range(HELLO_SAMPLES // 2 - 2)]
    trails += [Trail(7, 900 + at, 0, (Mark(0, 0), Mark(1, 1))) for at in range(without_samples)]
    rig = Rig(events=ONE, large=Receipts(HERE, tuple(trails)), last=ONE)
    assert len(rig.checks.ask()[1]) == streams


def test_a_second_loss_is_repaired_after_a_handshake_about_the_former_trails():
    rig = Rig(events=AFTER_A_LOSS)
    rig.handshake(10)
    rig.handshake(10)
    assert (rig.state(), rig.checks.place("events")) == ("paused", NOWHERE)
    assert rig.checks.ask() == ("earlier", {"events": StreamReceipts("earlier topic", (whole(7, records=40),))})
    rig.welcome(10)
    assert rig.finding() == Finding(Shortfall.ROLLED_BACK, {(7, 0): 10}, {(7, 0): 10})


def at_the_former_check(receipts=AFTER_A_LOSS):
    rig = Rig(events=receipts, owes=True)
    rig.handshake()
    assert (rig.state(), rig.checks.place("events")) == ("paused", HERE)
    return rig


@pytest.mark.parametrize(
    ("former", "held", "is_regained"),
    [
        (trail(7, records=40), 20, False),
        (trail(7, records=40), 21, True),
        (trail(7), 30, False),
        (trail(6, records=40, start=10), 10, False),
        (trail(6, records=40, start=10), 11, True),
    ],
)
def test_a_stream_that_owes_events_is_repaired_if_the_core_has_regained_some(former, held, is_regained):
    rig = at_the_former_check(ONE._replace(former=Former(EARLIER, (former,))))
    rig.handshake(held, cluster="b")
    assert rig.checks.place("events") == HERE
    if is_regained:
        assert rig.finding() == Finding(former_held={former[:2]: held})
    else:
        assert (rig.state(), rig.checks.is_open("events"), rig.confirmed) == ("sending", False, [])


def test_former_trails_are_checked_once_after_each_doubt_and_not_after_a_move():
    rig = at_the_former_check(Receipts(HERE, former=Former(EARLIER, (trail(7),))))
    assert rig.handshake(20, cause=Shortfall.MOVED) == (whole(7),)
    rig.receipts["events"] = AFTER_A_LOSS
    rig.handshake()
    assert rig.state() == "sending"
    rig.checks.doubt()
    rig.handshake()
    assert rig.state() == "paused"
    rig.checks.doubt()
    assert rig.handshake() == (whole(7),)


def test_former_trails_are_not_checked_for_a_refused_stream():
    rig = at_the_former_check(Receipts(HERE, former=AFTER_A_LOSS.former))
    rig.handshake(refused_streams={"events": "no right"})
    assert rig.state() == "paused"
    rig.handshake(refused_streams={"events": "no right"})
    assert rig.state() == "sending"
    rig.handshake(refused_streams={"events": "no right"})
    assert rig.state() == "sending"


@pytest.mark.parametrize("held", [20, UNKNOWN])
def test_a_released_resend_starts_once_the_stream_is_checked_and_granted(held):
    rig = Rig(events=ONE)
    rig.checks.release(4.0, "events")
    assert rig.state() == "paused"
    rig.handshake(held)
    rig.checks.release(5.0, "events")
    assert (rig.finding(), rig.window.hellos_ms) == (Finding(), [5.0])
    refused = Rig(events=Receipts())
    refused.handshake(streams=())
    refused.checks.release(5.0, "events")
    assert refused.state() == "sending"


def test_a_released_resend_asks_about_former_trails():
    rig = Rig(events=AFTER_A_LOSS)
    rig.handshake()
    rig.checks.ask()
    rig.checks.release(5.0, "events")
    rig.welcome()
    assert rig.handshake(20) == (whole(7, records=40),)
    assert rig.finding() == Finding(former_held={(7, 0): 20})
