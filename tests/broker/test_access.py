"""What an endpoint does with the decisions of its `Access`: at CONNECT, for each topic, and when rules change."""

import pytest
import structlog

from tests.broker.bench import V5, V311, Bench, Client
from tidegate_broker import access as access_module
from tidegate_broker import stats
from tidegate_broker.access import Login
from tidegate_wire.mqtt.errors import ConnectReturnCode, ProtocolViolationError, ReasonCode
from tidegate_wire.mqtt.packets import (
    Connack,
    Connect,
    Disconnect,
    Packet,
    Pingreq,
    Pingresp,
    ProtocolVersion,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    Will,
)

BOTH = pytest.mark.parametrize("version", list(ProtocolVersion))
WRONG = ProtocolViolationError("wrong", ReasonCode.BAD_USER_NAME_OR_PASSWORD)


class Rules:
    """Everybody may publish and hear everything but what is in `forbidden`."""

    def __init__(self) -> None:
        self.forbidden: set[str] = {"forbidden"}
        self.asked = 0

    async def admit(self, login: Login) -> access_module.Client:
        return access_module.Client(login.client_id, login.username)

    def may_publish(self, _client: access_module.Client, topic: str) -> bool:
        self.asked += 1
        return topic not in self.forbidden

    def may_hear(self, client: access_module.Client, topic: str) -> bool:
        return topic not in self.forbidden and f"{client.username} is deaf to {topic}" not in self.forbidden


class GuardedBench(Bench):
    """With rules."""

    def __init__(self) -> None:
        self.rules = Rules()
        super().__init__(access=self.rules)

    def enter(
        self,
        client_id: str,
        version: ProtocolVersion = V311,
        *,
        user: str = "ann",
        will: Will | None = None,
        clean_start: bool = True,
    ) -> Client:
        """A client that was let in."""
        client = self.socket(version)
        client.send(Connect(client_id=client_id, version=version, username=user, will=will, clean_start=clean_start))
        self.admit(client_id, user)
        (connack,) = client.read()
        assert isinstance(connack, Connack)
        client.connack = connack
        return client

    def admit(self, client_id: str, user: str) -> None:
        connection, _ = self.logins.pop()
        connection.admit(access_module.Client(client_id, user), self.now_s)
        self.server.flush()


def publish_many(*topics: str, packet_id: int = 1) -> list[Packet]:
    return [Publish(topic=topic, qos=1, packet_id=packet_id + index) for index, topic in enumerate(topics)]


def test_a_client_waits_for_its_connack_and_what_it_sent_meanwhile_comes_after() -> None:
    bench = GuardedBench()
    client = bench.socket()
    client.send(Connect(client_id="c", username="ann", password=b"x"), Pingreq(), *publish_many("t"))
    assert client.read() == []
    assert not client.reading
    ((_, login),) = bench.logins
    assert login == Login(None, "c", "ann", b"x")
    bench.admit("ann", "ann")
    assert client.read() == [Connack(reason_code=ConnectReturnCode.ACCEPTED), Pingresp()]
    bench.append_all()
    assert [message.client_id for message in bench.appended] == ["ann"]
    assert client.reading


@pytest.mark.parametrize(
    ("version", "code"),
    [(V311, ConnectReturnCode.BAD_USER_NAME_OR_PASSWORD), (V5, ReasonCode.BAD_USER_NAME_OR_PASSWORD)],
)
def test_who_is_not_let_in_is_told_so(version: ProtocolVersion, code: ReasonCode | ConnectReturnCode) -> None:
    bench = GuardedBench()
    client = bench.socket(version)
    client.send(Connect(client_id="c", version=version))
    bench.logins[0][0].turn_away(WRONG, bench.now_s)
    bench.server.flush()
    assert client.read() == [Connack(reason_code=code)]
    assert client.closed
    assert (bench.stats.logins_refused, bench.stats.connections_refused) == (1, 1)


def test_a_decision_that_comes_when_the_client_is_gone_changes_nothing() -> None:
    bench = GuardedBench()
    for is_let_in in (False, True):
        client = bench.socket()
        client.send(Connect(client_id="c"))
        bench.wait(11)
        assert client.closed
        connection, _ = bench.logins.pop()
        if is_let_in:
            connection.admit(access_module.Client("c", None), bench.now_s)
        else:
            connection.turn_away(WRONG, bench.now_s)
    assert not bench.server.connections
    assert bench.stats.connect_timeouts == 2
    assert bench.stats.logins_refused == 0


def test_an_mqtt_5_client_is_told_which_messages_were_refused_and_goes_on() -> None:
    bench = GuardedBench()
    client = bench.enter("c", V5)
    client.send(*publish_many("a", "forbidden", "b"), Publish(topic="forbidden", qos=2, packet_id=9))
    client.publish("forbidden")
    bench.append_all()
    assert client.read() == [
        Puback(packet_id=1),
        Puback(packet_id=2, reason_code=ReasonCode.NOT_AUTHORIZED),
        Puback(packet_id=3),
        Pubrec(packet_id=9, reason_code=ReasonCode.NOT_AUTHORIZED),
    ]
    assert [message.topic for message in bench.appended] == ["a", "b"]
    assert bench.stats.publishes_refused == 3
    client.publish("a", qos=2, packet_id=9)  # the packet id is free
    bench.append_all()
    assert client.read() == [Pubrec(packet_id=9)]


def test_a_3_1_1_client_has_what_came_before_acknowledged_and_is_closed_after_a_while() -> None:
    bench = GuardedBench()
    client = bench.enter("c")
    client.publish("forbidden")  # QoS 0 expects no answer
    client.send(*publish_many("a", "forbidden", "b"))
    assert not client.reading
    bench.wait(6)
    assert not bench.gone, "the first message is not stored yet"
    bench.append_all()
    bench.wait(0.25)
    assert client.read() == [Puback(packet_id=1)]
    assert client.closed
    assert [message.topic for message in bench.appended] == ["a"]
    again = bench.enter("c")
    again.send(*publish_many("forbidden"))
    bench.wait(4)
    assert len(bench.gone) == 1, "a client that comes back at once would come back for ever"
    bench.wait(2)
    assert again.closed


@BOTH
def test_rules_are_asked_once_for_each_topic_until_they_change(version: ProtocolVersion) -> None:
    bench = GuardedBench()
    client = bench.enter("c", version)
    for _ in range(10):
        client.publish("a", qos=1)
        client.publish("b", qos=1, retain=True, packet_id=2)
    assert bench.rules.asked == 2
    for number in range(600):
        client.publish(f"t/{number}")
    assert len(client.connection._publisher._topics.known) < 200
    bench.append_all()
    client.read()
    bench.rules.forbidden.add("a")
    bench.server.judge_again(set(), bench.now_s)
    client.publish("a", qos=1)
    assert bench.stats.publishes_refused == 1


def test_a_subscriber_gets_what_it_may_hear() -> None:
    bench = GuardedBench()
    publisher = bench.enter("p")
    publisher.publish("kept", b"1", retain=True)
    bench.append_all()
    deaf, other = bench.enter("d", user="deaf"), bench.enter("o")
    bench.rules.forbidden = {"deaf is deaf to kept", "deaf is deaf to t"}
    assert deaf.subscribe("#") == []
    assert len(other.subscribe("#")) == 1
    for topic in ("t", "u"):
        publisher.publish(topic, topic.encode())
    bench.append_all()
    assert deaf.payloads() == [b"u"]
    assert other.payloads() == [b"t", b"u"]
    bench.rules.forbidden = {"deaf is deaf to u"}
    bench.server.judge_again(set(), bench.now_s)
    for topic in ("t", "u"):
        publisher.publish(topic, topic.encode())
    bench.append_all()
    assert deaf.payloads() == [b"t"]


def test_shared_messages_go_to_members_that_may_hear_them() -> None:
    bench = GuardedBench()
    publisher, deaf, other = bench.enter("p"), bench.enter("d", user="deaf"), bench.enter("o")
    bench.rules.forbidden = {"deaf is deaf to t"}
    for member in (deaf, other):
        member.subscribe("$share/g/#")
    for _ in range(4):
        publisher.publish("t")
    for _ in range(4):
        publisher.publish("u")
    bench.append_all()
    assert len(deaf.payloads()) == 2
    assert len(other.payloads()) == 6
    other.drop()
    publisher.publish("t")
    bench.append_all()
    assert deaf.payloads() == []


def test_a_will_is_published_where_the_client_may_publish() -> None:
    bench = GuardedBench()
    for topic in ("forbidden", "t"):
        bench.enter("c", will=Will(topic=topic)).drop()
    bench.append_all()
    assert [message.topic for message in bench.appended] == ["t"]
    assert bench.stats.publishes_refused == 1


@BOTH
def test_who_would_not_be_let_in_any_more_is_closed(version: ProtocolVersion) -> None:
    bench = GuardedBench()
    gone, stays = bench.enter("a", version), bench.enter("b", version, user="bob")
    bench.server.judge_again({"ann"}, bench.now_s)
    bench.server.flush()
    assert gone.closed
    assert not stays.closed
    if version is V5:
        (goodbye,) = gone.read()
        assert isinstance(goodbye, Disconnect)
        assert goodbye.reason_code is ReasonCode.NOT_AUTHORIZED


def test_a_session_belongs_to_the_user_who_began_it() -> None:
    bench = GuardedBench()
    ann = bench.enter("c", clean_start=False)
    ann.subscribe("t", qos=1)
    ann.drop()
    bench.enter("p").publish("t", b"for ann", qos=1)
    bench.append_all()
    bob = bench.enter("c", user="bob", clean_start=False)
    assert not bob.connack.session_present
    assert bob.payloads() == []


def test_qos_2_that_was_stored_before_the_right_went_is_finished() -> None:
    bench = GuardedBench()
    client = bench.enter("c", V5)
    client.publish("a", qos=2)
    bench.append_all()
    bench.rules.forbidden.add("a")
    bench.server.judge_again(set(), bench.now_s)
    client.publish("a", qos=2, dup=True)
    bench.append_all()
    client.send(Pubrel(packet_id=1))
    assert client.read() == [Pubrec(packet_id=1), Pubrec(packet_id=1), Pubcomp(packet_id=1)]


def test_refusals_are_logged_once_a_minute_for_a_client_and_counted() -> None:
    bench = GuardedBench()
    noisy = bench.enter("noisy", V5)
    with structlog.testing.capture_logs() as logs:
        for _ in range(100):
            noisy.publish("forbidden", qos=1)
        for number in range(2 * stats.LINES_MAX):
            bench.enter(f"c{number}", V5).publish("forbidden")
        bench.wait(61)
        noisy.publish("forbidden", qos=1)
    lines = [line for line in logs if line["event"] == "mqtt_not_authorized"]
    assert len(lines) == stats.LINES_MAX + 1
    assert lines[0] == {
        "event": "mqtt_not_authorized",
        "log_level": "warning",
        "client_id": "noisy",
        "username": "ann",
        "peer": "test",
        "reason": "this client may not publish to 'forbidden'",
        "left_out_before": 0,
    }
    assert len(lines) + sum(line["left_out_before"] for line in lines) == 101 + 2 * stats.LINES_MAX
