"""The window step by step: what it asks for after each input."""

from dataclasses import replace
from itertools import pairwise

import pytest

from tests.edge.window_script import LINGER_MS, Script, a_batch
from tidegate_edge.event_log import RecordedBatch
from tidegate_edge.stream_policy import StreamPolicy
from tidegate_edge.uplink.in_flight import OUT_OF_ORDER_MS
from tidegate_edge.uplink.link import MAX_MS, MIN_MS, START_MS, RetransmissionTimeout
from tidegate_edge.uplink.outputs import (
    BuildBatchSet,
    Notice,
    Output,
    Reconnect,
    SendBatch,
    SendHello,
    Settle,
    TakeProducer,
)
from tidegate_edge.uplink.sender import RETRY_MS
from tidegate_edge.uplink.window import HELLO_TIMEOUT_MS, HELLO_TRIES_MAX, RECHECK_MS, UNANSWERED_MS, Handshake
from tidegate_wire.identifiers import ProducerEpoch, ProducerId
from tidegate_wire.records import SEQUENCE_MAX

PICTURE = replace(a_batch(1, records=1, stream="pictures"), size_bytes=200_000)


def test_a_first_event_is_sent_at_once_and_the_next_ones_wait_for_company() -> None:
    script = Script()
    script.greet()
    (wanted,) = script.rows(1)
    first, outputs = script.cut(wanted)
    assert outputs == [SendBatch(number=first.number)]
    assert script.rows(3) == []
    assert script.window.next_deadline_ms() is not None
    (later,) = script.wait(LINGER_MS)
    assert isinstance(later, BuildBatchSet)


def test_an_ack_frees_the_cut_and_lets_the_next_one_go() -> None:
    script = Script()
    script.greet()
    (wanted,) = script.rows(1)
    first, _ = script.cut(wanted)
    script.rows(3)
    settle, following = script.ack(first)
    assert settle == Settle(cut=first.cut)
    assert isinstance(following, BuildBatchSet)
    assert following.base_sequences == {0: 10}


def test_base_sequences_wrap_after_the_largest_int32() -> None:
    script = Script()
    script.greet()
    (wanted,) = script.rows(1)
    first, _ = script.cut(wanted, records=SEQUENCE_MAX - 4)
    script.ack(first)
    script.window.settled(script.now_ms, first.cut)
    script.outputs()
    (wanted,) = script.rows(20)
    second, _ = script.cut(wanted, records=10)
    assert second.base_sequence == SEQUENCE_MAX - 4
    script.ack(second)
    script.window.settled(script.now_ms, second.cut)
    script.outputs()
    (wanted,) = script.rows(1)
    assert isinstance(wanted, BuildBatchSet)
    assert wanted.base_sequences == {0: 5}


def test_batches_of_an_earlier_life_go_first_and_only_then_a_producer_id_is_asked_for() -> None:
    script = Script(a_batch(1, base=10), a_batch(2, base=20))
    hello = script.connect()
    assert not hello.wants_producer_id
    assert script.rows(5) == []
    assert script.welcome(hello) == [SendBatch(number=1), SendBatch(number=2)]
    script.ack(a_batch(1, base=10))
    script.window.settled(script.now_ms, 1)
    assert script.outputs() == []
    assert script.ack(a_batch(2, base=20)) == [Settle(cut=2)]
    script.window.settled(script.now_ms, 2)
    (again,) = script.outputs()
    assert isinstance(again, SendHello)
    assert again.wants_producer_id
    assert again.session != hello.session


@pytest.mark.parametrize("cluster", ["another", "same", ""])
def test_in_another_cluster_what_was_on_its_way_is_cut_again(cluster: str) -> None:
    """The same producer id may be known there, and at a higher sequence: batches would be taken for old ones."""
    script = Script(a_batch(1, base=10), last_producer_id=ProducerId(10), cluster="same")
    outputs = script.welcome(script.connect(), cluster=cluster)
    if cluster != "another":
        assert outputs == [SendBatch(number=1)]
        return
    notice, settle = outputs
    assert isinstance(notice, Notice)
    assert settle == Settle(cut=1, returned=frozenset({1}))
    script.window.settled(script.now_ms, 1)
    (hello,) = script.outputs()
    assert isinstance(hello, SendHello)
    assert hello.wants_producer_id


def test_a_producer_id_that_was_used_before_is_not_taken() -> None:
    script = Script(last_producer_id=ProducerId(10))
    (notice,) = script.welcome(script.connect(), producer_id=10)
    assert isinstance(notice, Notice)
    (again,) = script.wait(HELLO_TIMEOUT_MS)
    assert isinstance(again, SendHello)
    assert script.welcome(again, producer_id=11) == [
        TakeProducer(producer_id=ProducerId(11), producer_epoch=ProducerEpoch(0))
    ]


def test_a_welcome_to_an_earlier_hello_is_passed_over() -> None:
    script = Script()
    first = script.connect()
    (second,) = script.wait(HELLO_TIMEOUT_MS)
    assert isinstance(second, SendHello)
    assert script.welcome(first, producer_id=10) == []
    assert len(script.welcome(second, producer_id=11)) == 1
    assert script.welcome(second, producer_id=12) == []  # a second bridge answered, too


def test_a_bridge_that_never_answers_leads_to_another_connection() -> None:
    script = Script()
    script.connect()
    outputs: list[Output] = []
    for _ in range(HELLO_TRIES_MAX):
        deadline_ms = script.window.next_deadline_ms()
        assert deadline_ms is not None
        outputs = script.wait(deadline_ms - script.now_ms)
    (reconnect,) = outputs
    assert isinstance(reconnect, Reconnect)


def test_a_retriable_error_sends_the_chain_again_from_there_in_order() -> None:
    batches = [a_batch(1, base=10), a_batch(2, base=20), a_batch(3, base=30)]
    script = Script(*batches)
    script.welcome(script.connect())
    assert script.ack(batches[1], "not_leader_or_follower", retriable=True) == []
    assert script.ack(batches[2], "out_of_order_sequence_number", retriable=True) == []
    assert script.wait(RETRY_MS.first - 1) == []
    assert script.wait(1) == [SendBatch(number=2), SendBatch(number=3)]
    assert script.ack(batches[1], "not_leader_or_follower", retriable=True) == []
    assert script.wait(RETRY_MS.first) == []
    assert script.wait(RETRY_MS.first) == [SendBatch(number=2), SendBatch(number=3)]


def test_a_missing_answer_sends_again_and_silence_leads_to_another_connection() -> None:
    script = Script(a_batch(1, base=10), a_batch(2, base=20))
    script.welcome(script.connect())
    for number in (1, 2):
        script.confirm(a_batch(number))
    assert script.wait(START_MS - 1) == []
    assert script.wait(1) == [SendBatch(number=1), SendBatch(number=2)]
    script.confirm(a_batch(1))
    assert script.wait(2 * START_MS) == [SendBatch(number=1), SendBatch(number=2)]
    script.confirm(a_batch(1))
    (reconnect,) = script.wait(4 * START_MS)
    assert isinstance(reconnect, Reconnect)
    assert "no bridge acknowledged" in reconnect.reason


def test_the_time_for_an_answer_does_not_run_while_a_slow_link_takes_the_batch() -> None:
    script = Script(a_batch(1))
    script.welcome(script.connect())
    assert script.wait(3_600_000) == []
    script.confirm(a_batch(1))
    assert script.wait(START_MS - 1) == []
    assert script.wait(1) == [SendBatch(number=1)]


def test_after_a_refusal_the_rest_is_heard_out_before_it_is_cut_again() -> None:
    batches = [a_batch(1), a_batch(2, base=10), a_batch(3, base=20)]
    script = Script(*batches)
    script.welcome(script.connect())
    notice, *outputs = script.ack(batches[0], "corrupt_message")
    assert isinstance(notice, Notice)
    assert outputs == [
        SendBatch(number=2),
        SendBatch(number=3),
    ]
    assert script.ack(batches[2]) == []  # an earlier copy of it was stored
    script.ack(batches[1], "out_of_order_sequence_number", retriable=True)
    outputs = script.wait(RETRY_MS.first)
    assert outputs == [SendBatch(number=2)]
    outputs = script.ack(batches[1], "out_of_order_sequence_number", retriable=True)
    assert outputs == [SendBatch(number=2, is_probe=True)]
    assert script.ack(batches[1], "out_of_order_sequence_number", retriable=True, records=1) == [
        Settle(cut=3),
        Settle(cut=2, returned=frozenset({2})),
        Settle(cut=1, refused={1: "corrupt_message: a test"}),
    ]


def test_rows_go_back_newest_first() -> None:
    batches = [a_batch(1), a_batch(2, base=10)]
    script = Script(*batches)
    script.welcome(script.connect())
    script.ack(batches[0], "unknown_producer_id")
    outputs = script.ack(batches[1], "unknown_producer_id")
    assert [output for output in outputs if isinstance(output, Settle)] == [
        Settle(cut=2, returned=frozenset({2})),
        Settle(cut=1, returned=frozenset({1})),
    ]


def test_a_stream_that_may_not_be_written_waits_while_others_go_on() -> None:
    script = Script(streams=("events", "alarms"))
    hello = script.connect()
    outputs = script.welcome(hello, producer_id=10, refused_streams={"alarms": "not yours"})
    assert any(isinstance(output, Notice) and output.facts["reason"] == "not yours" for output in outputs)
    script.window.producer_taken(script.now_ms)
    assert script.rows(5, "alarms") == []
    (wanted,) = script.rows(5, "events")
    assert isinstance(wanted, BuildBatchSet)
    assert wanted.stream == "events"
    (recheck,) = script.wait(RECHECK_MS)
    assert isinstance(recheck, SendHello)
    assert not recheck.wants_producer_id


def test_a_reconnect_sends_what_was_on_its_way_again_and_keeps_the_producer_id() -> None:
    script = Script()
    script.greet()
    (wanted,) = script.rows(1)
    batch, _ = script.cut(wanted)
    script.window.disconnected(script.now_ms)
    assert script.window.next_deadline_ms() is None
    hello = script.connect()
    assert not hello.wants_producer_id
    assert script.welcome(hello) == [SendBatch(number=batch.number)]


def test_streams_take_turns() -> None:
    script = Script(streams=("events", "alarms"))
    script.greet()
    script.window.rows_available(script.now_ms, "events", 10_000)
    script.window.rows_available(script.now_ms, "alarms", 10)
    (first,) = script.outputs()
    assert isinstance(first, BuildBatchSet)
    assert first.stream == "events"
    _, outputs = script.cut(first, left=9_000)
    assert [output.stream for output in outputs if isinstance(output, BuildBatchSet)] == ["alarms"]


def test_no_cut_is_further_from_the_oldest_open_one_than_the_bridge_allows() -> None:
    script = Script()
    script.greet()
    (wanted,) = script.rows(100_000)
    oldest, outputs = script.cut(wanted, left=100_000)
    for _ in range(4):
        (wanted,) = [output for output in outputs if isinstance(output, BuildBatchSet)]
        batch, outputs = script.cut(wanted, left=100_000)
        outputs += script.ack(batch)
        script.window.settled(script.now_ms, batch.cut)
        outputs += script.outputs()
    assert not [output for output in outputs if isinstance(output, BuildBatchSet)]
    script.ack(oldest)
    script.window.settled(script.now_ms, oldest.cut)
    assert [output for output in script.outputs() if isinstance(output, BuildBatchSet)]


def test_the_timeout_follows_the_round_trips() -> None:
    timeout = RetransmissionTimeout()
    assert (timeout.timeout_ms(), timeout.timeout_ms(1), timeout.timeout_ms(40)) == (START_MS, 2 * START_MS, MAX_MS)
    for _ in range(50):
        timeout.measured(10.0)
    assert timeout.timeout_ms() == MIN_MS
    timeout.is_direct = True
    assert timeout.timeout_ms() == 5 * MIN_MS
    timeout.is_direct = False
    for _ in range(50):
        timeout.measured(3000.0)
    assert 3000 < timeout.timeout_ms() < 6000


def in_flight(script: Script, count: int) -> list[RecordedBatch]:
    """Batches that were sent once, behind a first one that is answered and settled."""
    (wanted,) = script.rows(1)
    first, _ = script.cut(wanted, left=1)
    _, wanted = script.ack(first)
    script.window.settled(script.now_ms, first.cut)
    batches = []
    for left in reversed(range(count)):
        batch, outputs = script.cut(wanted, left=min(left, 1))
        batches.append(batch)
        assert outputs == [SendBatch(number=batch.number)]
        if left:
            (wanted,) = script.wait(LINGER_MS)
    return batches


def test_nothing_is_sent_behind_a_producers_first_batch_before_that_one_is_answered() -> None:
    script = Script()
    script.greet()
    (wanted,) = script.rows(1)
    first, outputs = script.cut(wanted, left=1)
    assert outputs == [SendBatch(number=first.number)]
    (wanted,) = script.wait(LINGER_MS)
    second, outputs = script.cut(wanted)
    assert outputs == []
    assert script.ack(first) == [Settle(cut=first.cut), SendBatch(number=second.number)]


def test_a_batch_that_is_too_large_for_the_core_comes_again_in_smaller_ones_with_all_that_follow_it() -> None:
    script = Script()
    script.greet(producer_id=10)
    ahead, large, behind = in_flight(script, 3)
    notice, *outputs = script.ack(large, "message_too_large")
    assert isinstance(notice, Notice)
    assert notice.event == "uplink.batches_smaller"
    assert outputs == [], "what is before it is heard out"
    assert script.ack(ahead) == [Settle(cut=ahead.cut), SendBatch(number=large.number, is_probe=True)]
    assert script.ack(large, records=1) == [
        Settle(cut=behind.cut, returned=frozenset({behind.number})),
        Settle(cut=large.cut, returned=frozenset({large.number}), stored_records={large.number: 1}),
    ]
    for batch in (ahead, behind, large):
        script.window.settled(script.now_ms, batch.cut)
    (hello,) = script.outputs()
    assert isinstance(hello, SendHello)
    assert hello.wants_producer_id
    script.welcome(hello, producer_id=11)
    script.window.producer_taken(script.now_ms)
    (wanted,) = script.rows(20)
    assert isinstance(wanted, BuildBatchSet)
    assert (wanted.producer_id, wanted.target_bytes) == (11, 500)


def test_events_of_a_forgotten_producer_are_reported_as_possible_duplicates() -> None:
    batch = a_batch(1, base=10)
    script = Script(batch)
    script.welcome(script.connect())
    *_, notice, _settle = script.ack(batch, "unknown_producer_id")
    assert (notice.event, notice.facts["last_sequence"]) == ("uplink.may_store_twice", batch.last_sequence)
    assert script.window.possible_duplicates == batch.record_count


PROBE = SendBatch(number=1, is_probe=True)


def stays_out_of_order(script, batch, records=None):
    assert script.ack(batch, "out_of_order_sequence_number", retriable=True, records=records) == []
    script.wait(OUT_OF_ORDER_MS)
    return script.ack(batch, "out_of_order_sequence_number", retriable=True, records=records)


def test_a_probe_that_is_stored_returns_the_rest_and_all_behind() -> None:
    script = Script(a_batch(1, base=10), a_batch(2, base=20))
    assert script.welcome(script.connect(), batch_bytes_max=999)[-1] == PROBE
    assert script.ack(a_batch(1, base=10), records=1) == [
        Settle(cut=2, returned=frozenset({2})),
        Settle(cut=1, returned=frozenset({1}), stored_records={1: 1}),
    ]


def test_a_probe_that_is_out_of_order_shows_that_the_batch_is_stored_but_late_answers_to_the_batch_do_not() -> None:
    batch = a_batch(1, base=10)
    script = Script(batch)
    script.welcome(script.connect(), batch_bytes_max=999)
    assert stays_out_of_order(script, batch, records=10) == []
    assert stays_out_of_order(script, batch, records=1) == [Settle(cut=1)]


def test_a_probe_of_an_earlier_process_is_found_though_the_batch_fits_by_now() -> None:
    batch = a_batch(1, base=10)
    script = Script(batch)
    script.welcome(script.connect())
    assert stays_out_of_order(script, batch, records=10) == [PROBE]
    assert script.ack(batch, records=1) == [Settle(cut=1, returned=frozenset({1}), stored_records={1: 1})]


def test_an_answer_that_overtakes_the_welcome_does_not_spare_an_inherited_batch_its_probe() -> None:
    batch = a_batch(1, base=10)
    script = Script(batch)
    script.welcome(script.connect())
    script.ack(batch, "out_of_order_sequence_number", retriable=True, records=10)
    script.wait(OUT_OF_ORDER_MS)
    script.window.disconnected(script.now_ms)
    hello = script.connect()
    assert script.ack(batch, "out_of_order_sequence_number", retriable=True, records=10) == []
    assert script.welcome(hello) == [SendBatch(number=1)]
    assert script.ack(batch, "out_of_order_sequence_number", retriable=True, records=10) == [PROBE]


def test_a_core_that_lost_batches_gets_all_that_follow_anew_after_two_answers() -> None:
    script = Script()
    script.greet()
    batches = in_flight(script, 3)
    settles = stays_out_of_order(script, batches[0])
    assert settles == [Settle(cut=batch.cut, returned=frozenset({batch.number})) for batch in reversed(batches)]


def test_one_event_is_given_up_where_a_broker_hangs_up_on_it_every_time() -> None:
    script = Script(PICTURE, streams=("pictures",))
    for _ in range(8):
        assert script.welcome(script.connect(), batch_bytes_max=10**6) == [SendBatch(number=1)]
        script.window.disconnected(script.now_ms, may_be_size=True)
    assert "maximum packet size" in script.welcome(script.connect(), batch_bytes_max=10**6)[-1].refused[1]


def test_a_stuck_event_is_sent_ever_more_rarely_and_as_soon_as_the_link_is_steady() -> None:
    script, sent_s = Script(PICTURE, streams=("pictures",)), []
    for now_s in range(0, 3_600, 5):
        outputs = script.welcome(script.connect(), batch_bytes_max=10**6) + script.wait(5_000)
        sent_s += [now_s for output in outputs if output == SendBatch(number=1)]
        script.window.disconnected(script.now_ms)
        script.outputs()
    assert [later - earlier for earlier, later in pairwise(sent_s)] == [5, 5, 10, 20, 40, 80, 160, 320, 640, 1_280]
    assert script.window.stuck == {"pictures": PICTURE}
    assert script.welcome(script.connect(), batch_bytes_max=10**6) == []
    assert script.window.next_deadline_ms() == script.now_ms + 5_000
    assert script.welcome(*script.wait(5_000), batch_bytes_max=10**6) == [SendBatch(number=1)]
    script.ack(PICTURE)
    assert script.window.stuck == {}


def until_the_picture_is_sent(script: Script, life_s: int) -> int | None:
    """Connect, and answer handshakes for `life_s`. Return the second in which the picture is sent."""
    outputs = [script.connect()]
    for second in range(life_s):
        if outputs and isinstance(outputs[0], SendHello):
            outputs = script.welcome(outputs[0], batch_bytes_max=10**6)
        if SendBatch(number=1) in outputs:
            return second
        outputs = script.wait(1_000)
    return None


def test_the_time_that_it_takes_to_detect_a_link_failure_does_not_delay_a_stuck_event() -> None:
    script = Script(PICTURE, streams=("pictures",))
    for _ in range(100):
        until_the_picture_is_sent(script, life_s=8)
        script.wait(60_000)  # the link is silent
        script.window.disconnected(script.now_ms)
        script.outputs()
    assert until_the_picture_is_sent(script, life_s=600) == 10


def test_an_event_that_itself_ends_connections_is_sent_ever_more_rarely() -> None:
    script, sent_s = Script(PICTURE, streams=("pictures",)), []
    for _ in range(9):
        sent_s.append(until_the_picture_is_sent(script, life_s=600))
        script.window.disconnected(script.now_ms)
        script.outputs()
    assert sent_s == [0, 0, 0, 5, 10, 20, 40, 80, 160]


def test_a_hello_that_is_queued_after_a_slow_batch_does_not_time_out() -> None:
    script = Script(PICTURE, streams=("alarms", "pictures"), policies={"alarms": StreamPolicy(priority=9)})
    assert script.welcome(script.connect(), batch_bytes_max=10**6) == [SendBatch(number=1)]
    script.wait(1_000)
    (hello,) = script.rows(1, "alarms") + script.outputs()
    for _ in range(100):
        assert script.wait(1_000) == []
        assert not script.window.hears_no_bridge(script.now_ms)
    script.confirm(PICTURE)
    assert isinstance(hello, SendHello)
    assert any(isinstance(output, SendHello) for output in script.wait(2_000)), "the timeout runs from here on"
    script.wait(15_000)
    assert script.window.hears_no_bridge(script.now_ms)


def test_a_batch_that_alone_gets_no_answer_is_sent_ever_more_rarely() -> None:
    script, tries = Script(PICTURE, a_batch(2), streams=("pictures", "events")), 0
    script.welcome(script.connect(), batch_bytes_max=10**6)
    script.wait(1)
    script.ack(a_batch(2))
    for _ in range(3_600):
        script.confirm(PICTURE)
        tries += script.wait(1_000).count(SendBatch(number=1))
    assert tries < 20
    assert script.window.stuck == {"pictures": PICTURE}


def test_alarms_get_a_producer_id_before_an_inherited_picture_is_sent_and_its_stream_gets_one_afterwards() -> None:
    script = Script(PICTURE, streams=("alarms", "pictures"), policies={"alarms": StreamPolicy(priority=9)})
    script.rows(1, "alarms")
    script.rows(1, "pictures")
    hello = script.connect()
    assert hello.for_streams == {"alarms"}, "a bridge would retire the picture's producer id otherwise"
    assert [type(one) for one in script.welcome(hello, producer_id=10, batch_bytes_max=10**6)] == [TakeProducer]
    script.window.producer_taken(script.now_ms)
    alarm, outputs = script.cut(*script.outputs())
    assert outputs == [SendBatch(number=alarm.number)]
    assert script.ack(alarm) == [Settle(cut=alarm.cut), SendBatch(number=1)]
    script.ack(PICTURE)
    script.window.settled(script.now_ms, PICTURE.cut)
    (hello,) = script.outputs()
    assert hello.for_streams == {"alarms", "pictures"}
    assert [one.producer_id for one in script.rows(1, "alarms")] == [10], "alarms go on meanwhile"


def test_a_stream_that_builds_a_batch_of_its_previous_producer_id_is_left_out_of_the_next_request() -> None:
    event = a_batch(2)
    policies = {"alarms": StreamPolicy(priority=9)}
    script = Script(PICTURE, event, streams=("alarms", "pictures", "events"), policies=policies)
    for name in ("alarms", "events"):
        script.rows(1, name)
    script.welcome(script.connect(), producer_id=10, batch_bytes_max=10**6)
    script.window.producer_taken(script.now_ms)
    assert [one.producer_id for one in script.wait(1_000) if isinstance(one, BuildBatchSet)] == [10]
    for producer_id, batch, streams in ((11, event, {"alarms", "events"}), (12, PICTURE, {"events", "pictures"})):
        script.ack(batch)
        script.window.settled(script.now_ms, batch.cut)
        (hello,) = (one for one in script.outputs() if isinstance(one, SendHello))
        assert hello.for_streams == streams
        script.welcome(hello, producer_id=producer_id, batch_bytes_max=10**6)
        script.window.producer_taken(script.now_ms)


def test_no_producer_id_of_another_cluster_is_recorded_before_the_old_batches_are_returned() -> None:
    script = Script(PICTURE, streams=("alarms", "pictures"), last_producer_id=ProducerId(9), cluster="old")
    script.rows(1, "alarms")
    outputs = script.welcome(script.connect(), producer_id=10, cluster="new")
    assert [type(one) for one in outputs] == [Notice, Settle]
    script.window.settled(script.now_ms, PICTURE.cut)
    assert [one.for_streams for one in script.outputs()] == [{"alarms", "pictures"}]


def test_that_no_bridge_answers_is_known_over_reconnects_until_one_does() -> None:
    script = Script()
    script.connect()
    assert not script.window.hears_no_bridge(script.now_ms)
    script.wait(UNANSWERED_MS)
    script.window.disconnected(script.now_ms)
    hello = script.connect()
    assert script.window.hears_no_bridge(script.now_ms)
    script.welcome(hello, producer_id=10)
    assert not script.window.hears_no_bridge(script.now_ms)


def test_events_gather_for_the_linger_of_the_oldest_and_then_all_go() -> None:
    script = Script(gather_ms=300_000)
    script.rows(0)
    script.greet()
    for _ in range(2):
        assert script.wait(1_000_000) + script.rows(1) + script.wait(299_999) + script.rows(20) == []
        assert script.window.next_deadline_ms() == script.now_ms + 1
        outputs = script.wait(1)
        for left in (10, 0):
            batch, _ = script.cut(*outputs, left=left)
            _, *outputs = script.ack(batch)
            script.window.settled(script.now_ms, batch.cut)


@pytest.mark.parametrize("counts", [(1,), (0, 10_000)], ids=["found at the start", "a full batch"])
def test_what_does_not_wait_for_company(counts) -> None:
    script = Script(gather_ms=300_000)
    script.greet()
    (wanted,) = [output for rows in counts for output in script.rows(rows)]
    assert isinstance(wanted, BuildBatchSet)


def test_an_event_that_alone_is_too_large_for_the_core_is_refused() -> None:
    script = Script()
    script.greet()
    (wanted,) = script.rows(1)
    batch, _ = script.cut(wanted, records=1)
    notice, settle = script.ack(batch, "message_too_large")[:2]
    assert isinstance(notice, Notice)
    assert notice.event == "uplink.batch_refused"
    reason = "message_too_large: a test (the bridge's batch_bytes_max, or the topic's max.message.bytes)"
    assert settle == Settle(cut=batch.cut, refused={batch.number: reason})


@pytest.mark.parametrize("batches_max", [1, 5])
def test_a_stream_has_no_more_unsettled_batches_than_the_cluster_recognises_after_a_restart(batches_max: int) -> None:
    script = Script()
    script.welcome(script.connect(), producer_id=10, partition_batches_max=batches_max)
    script.window.producer_taken(script.now_ms)
    first, outputs = script.cut(script.rows(100_000)[0], left=100_000)
    outputs += script.ack(first)  # It is stored, but after a power cut the edge would send it again.
    assert any(isinstance(output, BuildBatchSet) for output in outputs) == (batches_max > 1)


def test_a_hello_on_a_direct_connection_is_repeated_later() -> None:
    handshake, streams = Handshake("session", is_direct=True), frozenset({"events"})
    sent_s = [now_s for now_s in range(30) if handshake.next_output(1000 * now_s, streams)]
    assert sent_s == [0, 8, 16, 24]
