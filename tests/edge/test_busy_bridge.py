"""The send window while a bridge asks it to wait."""

from tests.edge.window_script import LINGER_MS, Script, a_batch
from tidegate_edge.stream_policy import StreamPolicy
from tidegate_edge.uplink.link import START_MS
from tidegate_edge.uplink.outputs import BuildBatchSet, SendBatch, SendHello, Settle
from tidegate_edge.uplink.window import HELLO_TRIES_MAX, UNANSWERED_MS
from tidegate_wire.uplink.busy import NO_ROOM, STILL_WAITING, WAIT_MS_MAX, Busy

MINUTE = Busy(wait_ms=60_000, is_core_slow=True)


def tell(script, busy=MINUTE):
    script.window.wait(script.now_ms, busy)
    return script.outputs()


def with_a_waiting_batch(**fields):
    script = Script(**fields)
    script.greet()
    first, _ = script.cut(*script.rows(1))
    script.ack(first)
    script.window.settled(script.now_ms, first.cut)
    batch, _ = script.cut(*script.rows(1))
    script.confirm(batch)
    assert tell(script) == []
    return script, batch


def test_nothing_is_sent_for_an_hour_and_then_the_backlog_goes_as_one_batch():
    script, batch = with_a_waiting_batch()
    for minute in range(1, 70):
        assert script.rows(minute) + script.wait(54_000) + tell(script) == []
    assert script.window.hears_no_bridge(script.now_ms), "the site must not claim that its events arrive"
    settle, following = script.ack(batch)
    assert (settle, type(following)) == (Settle(cut=batch.cut), BuildBatchSet)
    assert script.window.busy is None
    assert script.window.timeout.timeout_ms() <= START_MS, "a wait is no round trip"


def test_the_edge_asks_again_when_the_wait_is_not_extended():
    script, batch = with_a_waiting_batch()
    assert script.window.next_deadline_ms() == script.now_ms + MINUTE.wait_ms
    assert script.wait(MINUTE.wait_ms - 1) == []
    assert script.wait(1) == [SendBatch(number=batch.number)]


def test_only_a_batch_that_the_bridge_could_not_keep_is_sent_again():
    script, batch = with_a_waiting_batch()
    assert script.ack(batch, STILL_WAITING, retriable=True) + script.wait(1_000) == []
    assert script.ack(batch, NO_ROOM, retriable=True) + script.wait(1_000) == [SendBatch(number=batch.number)]


def test_a_stream_that_waits_does_not_hold_up_another():
    script, _ = with_a_waiting_batch(streams=("events", "alarms"), policies={"alarms": StreamPolicy(priority=9)})
    assert not script.window.has_urgent_events
    assert script.rows(5) + script.wait(LINGER_MS) == []
    alarm, outputs = script.cut(*script.rows(1, "alarms"))
    assert outputs == [SendBatch(number=alarm.number)]
    assert script.window.has_urgent_events


def test_the_edge_keeps_to_its_share_until_it_is_answered():
    script, batch = with_a_waiting_batch()
    flow = script.window.flow
    tell(script, Busy(wait_ms=15_000, flight_bytes_max=9_000))
    flow.confirmed(9_000, 9_000, 1.0)
    assert flow.bytes_max == 9_000
    script.ack(batch)
    assert flow.bytes_max == 9_000
    flow.confirmed(9_000, 9_000, 1.0)
    assert flow.bytes_max > 9_000


def test_a_handshake_waits_without_being_repeated():
    script = Script()
    hello = script.connect()
    for _ in range(3 * HELLO_TRIES_MAX):
        assert tell(script) + script.wait(54_000) == []
    assert script.welcome(hello, producer_id=10)
    assert script.window.busy is None


def test_a_wait_ends_with_its_connection():
    script = Script(a_batch(1, base=10))
    script.welcome(script.connect())
    tell(script)
    script.window.disconnected(script.now_ms)
    script.connect()
    assert [type(one) for one in script.wait(UNANSWERED_MS)] == [SendHello]


def test_a_request_that_comes_after_the_answer_changes_nothing():
    script = Script()
    script.greet()
    tell(script)
    assert script.window.busy is None
    assert not script.window.hears_no_bridge(script.now_ms + UNANSWERED_MS)


def test_a_batch_that_the_bridge_has_retried_may_be_a_duplicate():
    script, batch = with_a_waiting_batch()
    script.ack(batch, "unknown_producer_id")
    assert script.window.possible_duplicates == batch.record_count


def test_the_message_keeps_its_fields_and_a_wait_is_limited():
    busy = Busy(wait_ms=15_000, is_core_slow=True, flight_bytes_max=7, try_another=True)
    assert Busy.decode(busy.encode()) == busy
    assert Busy.decode(b'{"busy":"a later cause","wait_ms":999999999}') == Busy(wait_ms=WAIT_MS_MAX)
    assert Busy.decode(b'{"watched_for_ms":0}') is None
