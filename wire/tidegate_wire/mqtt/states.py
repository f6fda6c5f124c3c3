"""Defines the states of an MQTT connection for server and client, and the packets that each state allows.

    server    AWAITING_CONNECT --> AUTHENTICATING --> CONNECTED --> REFUSING
    client    AWAITING_CONNACK ---------------------> CONNECTED

Every state leads to CLOSED too. The socket is not read in a state that allows no packet, so what a client sent after
its CONNECT waits until the login is accepted. A full socket or intake pauses reading as well, but changes no state.

`ClientConnection` is the client's whole end. The server's end is in `tidegate_broker.connections.connection`.
"""

from collections.abc import Iterator, Mapping
from enum import Enum, auto
from typing import Final, NamedTuple

from tidegate_wire.mqtt import packets
from tidegate_wire.mqtt.decode import Decoder
from tidegate_wire.mqtt.encode import encode
from tidegate_wire.mqtt.errors import ProtocolViolationError
from tidegate_wire.mqtt.properties import NO_PROPERTIES


class State(Enum):
    """The state of one end of a connection."""

    AWAITING_CONNECT = auto()
    AWAITING_CONNACK = auto()
    AUTHENTICATING = auto()
    """CONNECT has arrived, and its login is being checked."""
    CONNECTED = auto()
    REFUSING = auto()
    """The client sent something that MQTT 3.1.1 can't refuse. It is closed once its earlier messages are acknowledged.
    """
    CLOSED = auto()


class Rule(NamedTuple):
    """One row of a table of states."""

    may_come: tuple[type[packets.Packet | packets.Oversized], ...]
    leads_to: State | None = None


_MESSAGES: Final = (packets.Publish, packets.Puback, packets.Pubrec, packets.Pubrel, packets.Pubcomp)
_REQUESTS: Final = (packets.Subscribe, packets.Unsubscribe, packets.Pingreq)
_ANSWERS: Final = (packets.Suback, packets.Unsuback, packets.Pingresp)

SERVER: Final = {
    State.AWAITING_CONNECT: Rule((packets.Connect,), State.AUTHENTICATING),
    State.AUTHENTICATING: Rule((), State.CONNECTED),
    State.CONNECTED: Rule((*_MESSAGES, packets.Oversized, *_REQUESTS, packets.Disconnect), State.REFUSING),
    State.REFUSING: Rule(()),
    State.CLOSED: Rule(()),
}
CLIENT: Final = {
    State.AWAITING_CONNACK: Rule((packets.Connack,), State.CONNECTED),
    State.CONNECTED: Rule((*_MESSAGES, *_ANSWERS, packets.Disconnect)),
    State.CLOSED: Rule(()),
}

_WITH_A_REASON: Final = (packets.Puback, packets.Pubrec, packets.Pubrel, packets.Pubcomp, packets.Disconnect)
_OF_A_PUBLISH: Final = frozenset((0x00, 0x10, 0x80, 0x83, 0x87, 0x90, 0x91, 0x97, 0x99))
_REASON_CODES: Final = {
    packets.Puback: _OF_A_PUBLISH,
    packets.Pubrec: _OF_A_PUBLISH,
    packets.Pubrel: frozenset((0x00, 0x92)),
    packets.Pubcomp: frozenset((0x00, 0x92)),
    packets.Disconnect: frozenset((0x00, 0x04, *range(0x80, 0xA3))) - {0x84, 0x85, 0x86, 0x88, 0x8A, 0x91, 0x92},
}
"""The reason codes that each packet may carry (MQTT 5, table 2-6). A client accepts any, because brokers use others
too.
"""


class StateMachine:
    """Holds one end of a connection to its table, `SERVER` or `CLIENT`. It begins in the table's first state."""

    __slots__ = ("_table", "may_come", "state")

    def __init__(self, table: Mapping[State, Rule]) -> None:
        self._table = table
        self.state = next(iter(table))
        self.may_come = table[self.state].may_come

    def check(self, packet: packets.Packet | packets.Oversized) -> None:
        """Reject a packet from the other end that is not allowed in this state.

        Raises:
            ProtocolViolationError: the packet is not allowed.
        """
        if type(packet) not in self.may_come:
            raise ProtocolViolationError(
                f"{type(packet).__name__.upper()} is not allowed in the state {self.state.name}"
            )
        if (
            self._table is SERVER
            and isinstance(packet, _WITH_A_REASON)
            and packet.reason_code not in _REASON_CODES[type(packet)]
        ):
            raise ProtocolViolationError(
                f"{packet.reason_code.name} is not a valid reason code for {type(packet).__name__.upper()}"
            )

    def enter(self, state: State) -> None:
        """Go on to the next state, or close."""
        assert state in (self._table[self.state].leads_to, State.CLOSED), (self.state, state)
        self.state = state
        self.may_come = self._table[state].may_come


class ClientConnection:
    """The client's end of a connection. It does no I/O: write `greeting`, and pass incoming bytes to `receive`."""

    def __init__(self, connect: packets.Connect, *, packet_bytes_max: int) -> None:
        self.greeting = encode(connect, connect.version)
        self.granted = NO_PROPERTIES
        """What the server's CONNACK allows."""
        self._connect = connect
        self._machine = StateMachine(CLIENT)
        self._decoder = Decoder(version=connect.version, packet_bytes_max=packet_bytes_max)

    @property
    def state(self) -> State:
        """The protocol state of the connection."""
        return self._machine.state

    @property
    def keep_alive_s(self) -> int:
        """The keep-alive that the client asked for, unless the server has set another one."""
        return self.granted.server_keep_alive_s or self._connect.keep_alive_s

    @property
    def send_window(self) -> int:
        """QoS 1 and 2 messages that may be unacknowledged (MQTT 5, section 3.2.2.3.3)."""
        return self.granted.receive_maximum or packets.PACKET_ID_MAX

    def receive(self, data: bytes) -> Iterator[packets.Packet]:
        """Yield the complete packets until `close`, a DISCONNECT or a refusing CONNACK closes the connection.

        Raises:
            MqttError: the server broke the protocol.
        """
        self._decoder.append(data)
        while self._machine.may_come and (packet := self._decoder.next_packet()) is not None:
            self._machine.check(packet)
            if isinstance(packet, packets.Connack):
                self.granted = packet.properties
                self._machine.enter(State.CLOSED if packet.reason_code else State.CONNECTED)
            elif isinstance(packet, packets.Disconnect):
                self.close()
            yield packet

    def close(self) -> None:
        """Ignore all further bytes."""
        self._machine.enter(State.CLOSED)
