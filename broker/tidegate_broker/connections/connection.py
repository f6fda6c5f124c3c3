"""Runs the MQTT protocol for one client connection, from CONNECT to the last packet. It does no I/O.

Bytes come in through `receive`. The connection's `Publisher` handles what the client publishes, and its `Session`
handles what the client is sent. Both write to its `Output`. A client that breaks the protocol is disconnected, with the
reason if it speaks MQTT 5. Other clients are not affected.
"""

from collections.abc import Set
from dataclasses import replace
from typing import Final

import structlog

from tidegate_broker.access import Client, Login
from tidegate_broker.budget import FREE_BUFFER_BYTES, NOT_LOGGED_IN
from tidegate_broker.connections.clients import Clients
from tidegate_broker.connections.ingress import Ingress
from tidegate_broker.connections.negotiation import agree, check_will, choose_client_id, session_expiry_s
from tidegate_broker.connections.output import Link, Output, Outputs
from tidegate_broker.connections.publisher import Publisher
from tidegate_broker.connections.resends import is_bridge
from tidegate_broker.context import Context
from tidegate_broker.sessions.session import Session
from tidegate_broker.sessions.wills import will_message
from tidegate_runtime.tls.certificates import Certificate
from tidegate_wire.mqtt.decode import Decoder
from tidegate_wire.mqtt.encode import PINGRESP, encode
from tidegate_wire.mqtt.errors import (
    ConnectReturnCode,
    MqttError,
    ProtocolViolationError,
    ReasonCode,
    UnsupportedVersionError,
)
from tidegate_wire.mqtt.packets import (
    Connack,
    Connect,
    Disconnect,
    Oversized,
    Packet,
    Pingreq,
    ProtocolVersion,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    Suback,
    Subscribe,
    Unsuback,
    Unsubscribe,
)
from tidegate_wire.mqtt.properties import PacketType, Properties
from tidegate_wire.mqtt.states import SERVER, State, StateMachine

log = structlog.get_logger()

_REASON_CHARS_MAX: Final = 256
_V5: Final = ProtocolVersion.V5
_CONNECTED: Final = State.CONNECTED
_CLOSED: Final = State.CLOSED
_ACCESS_REFUSED: Final = (ReasonCode.BAD_USER_NAME_OR_PASSWORD, ReasonCode.NOT_AUTHORIZED)
_OF_SERVERS: Final = frozenset((0x20, 0x90, 0xB0, 0xD0))
"""The first bytes of CONNACK, SUBACK, UNSUBACK and PINGRESP. They are rejected without waiting for the rest."""
_REPEATS_PAUSE_S: Final = 1.0
"""A client that has been silent for this long has finished its retransmissions."""
_GAVE_UP_S: Final = 2.0
"""If a connection ends this soon after a pause for lack of room, the client has probably given up during the pause."""


class ServerConnection:
    """The broker's end of one connection. Callers pass the time, in seconds of a monotonic clock."""

    # Without slots, CPython reads attributes more slowly once an object has more than 30.
    __slots__ = (
        "_broker",
        "_buffered_bytes",
        "_buffers",
        "_clients",
        "_connect",
        "_context",
        "_deadline_s",
        "_decoder",
        "_ingress",
        "_is_evicted",
        "_is_paused",
        "_journal",
        "_keep_alive_timeout_s",
        "_last_received_s",
        "_limits",
        "_link",
        "_login_bytes",
        "_machine",
        "_publisher",
        "_refusal",
        "_session",
        "_socket_full_since_s",
        "_spares_will_until_s",
        "_stats",
        "_unsent_bytes",
        "_waits_for_intake",
        "_warnings",
        "certificate",
        "client_id",
        "identity",
        "output",
        "peer",
        "rules",
    )  # fmt: skip

    _connect: Connect
    """Set from AUTHENTICATING on."""
    _session: Session
    _publisher: Publisher
    """The session and the publisher are set from CONNECTED on."""

    def __init__(
        self,
        context: Context,
        clients: Clients[ServerConnection],
        ingress: Ingress,
        outputs: Outputs,
        link: Link,
        *,
        peer: str,
        certificate: Certificate | None,
        rules: str,
        now_s: float,
    ) -> None:
        self._context = context
        self._limits, self._stats = context.limits, context.stats
        self._journal, self._warnings = context.journal, context.warnings
        self._clients, self._ingress, self._broker = clients, ingress, ingress.broker
        self.client_id = ""
        self.identity = NOT_LOGGED_IN
        self.peer = peer
        self.rules = rules
        """The name of the access rules of the connection's listener."""
        self.output = Output(context, outputs, link, self._on_release)
        self._machine = StateMachine(SERVER)
        self._deadline_s = now_s + self._limits.connect_timeout_ms / 1000
        """When the current state times out. CONNECTED times out by the keep-alive instead."""
        self._link = link
        self.certificate = certificate
        self._decoder = Decoder(
            packet_bytes_max=self._limits.packet_bytes_max,
            topics=self._ingress.topics,
            skips_oversized=self._journal.is_durable,
        )
        self._buffers = context.budget.buffers
        self._buffered_bytes = 0
        """What the connection is charged in `_buffers`."""
        self._login_bytes = 0
        self._unsent_bytes = 0
        self._is_evicted = False
        self._refusal = ""
        self._is_paused = False
        self._waits_for_intake = False
        self._spares_will_until_s = 0.0
        self._keep_alive_timeout_s = 0.0
        self._last_received_s = now_s
        self._socket_full_since_s: float | None = None

    @property
    def state(self) -> State:
        """The protocol state of the connection."""
        return self._machine.state

    @property
    def version(self) -> ProtocolVersion:
        """The client's MQTT version."""
        return self.output.version

    # Calls from the listener

    def receive(self, data: bytes, now_s: float) -> None:
        """Handle bytes from the socket."""
        self._last_received_s = now_s
        if self._machine.state is not _CONNECTED or self._is_evicted:
            if self._machine.state is _CLOSED or self._is_evicted:
                return
            self._login_bytes += len(data)
        self._stats.bytes_received += len(data)
        self._decoder.append(data)
        self._advance(now_s)

    def connection_lost(self, now_s: float) -> None:
        """Clean up after the socket has closed."""
        self.output.discard()
        self._finish("connection lost", now_s)
        self.report_unsent(0, now_s)

    def report_unsent(self, size_bytes: int, now_s: float) -> bool:
        """Account for the bytes that the socket has not taken. Returns whether writing should pause."""
        self._unsent_bytes = size_bytes
        self._account(now_s)
        is_scarce = size_bytes > FREE_BUFFER_BYTES and self._buffers.used > self._buffers.capacity // 2
        return is_scarce or size_bytes > self._limits.outbound_bytes_max

    def pause_writing(self, now_s: float) -> None:
        """Stop reading from this client and send it as little as possible, because its socket is full."""
        self.output.set_socket_full(is_full=True)
        self._socket_full_since_s = now_s
        if self.state is not State.CLOSED:
            self._pause()

    def resume_writing(self, now_s: float) -> None:
        """Continue, because the socket has room again."""
        self.output.set_socket_full(is_full=False)
        self._socket_full_since_s = None
        if self.state is State.CONNECTED:
            self._session.send_queued(now_s)
            self._read_on(now_s)

    def tick(self, now_s: float) -> None:
        """Check the connection's timeouts."""
        state = self.state
        if state is State.CONNECTED:
            if self._session.scans and not self._is_paused:  # the queues may have room again
                self._advance(now_s)
            if self.state is State.CONNECTED:
                self._watch(now_s)
        elif state is State.CLOSED:
            silent_at_s = self._last_received_s + self._limits.linger_timeout_ms / 1000
            if now_s > min(silent_at_s, self._deadline_s) and not self.output.is_held:
                self._link.abort()
        elif now_s <= self._deadline_s:
            return
        elif state is not State.REFUSING:
            self._stats.connect_timeouts += 1
            self._finish("no CONNECT", now_s)
        elif not self._publisher.groups:  # the earlier messages are acknowledged
            self._finish(self._refusal, now_s, linger=True)

    def _watch(self, now_s: float) -> None:
        stats = self._stats
        if self._socket_full_since_s is not None:
            if now_s - self._socket_full_since_s > self._limits.write_stall_timeout_ms / 1000:
                stats.write_stalls += 1
                self._finish("the client does not read", now_s)
                self._link.abort()
        elif self._waits_for_intake:
            # This may last for weeks. A dead client would go unnoticed all that time, and a live one gets no PINGRESP
            # anyway.
            if not self._lacks_room:
                return
            self._spares_will_until_s = now_s + _GAVE_UP_S
            if 0 < self._keep_alive_timeout_s < now_s - self._last_received_s:
                stats.keep_alive_timeouts += 1
                self.disconnect(ReasonCode.SERVER_BUSY, "there is no room to store the client's messages", now_s)
        elif not self.output.is_held and self not in self._clients.yielded:
            silent_s = now_s - self._last_received_s
            if 0 < self._keep_alive_timeout_s < silent_s:
                stats.keep_alive_timeouts += 1
                self.disconnect(ReasonCode.KEEP_ALIVE_TIMEOUT, "keep alive timeout", now_s)
            elif silent_s > _REPEATS_PAUSE_S and not self._decoder.buffered_bytes:
                self._publisher.stop_waiting(now_s)

    # Calls from the server and the publisher

    def admit(self, client: Client, now_s: float) -> None:
        """Accept the login: send CONNACK, and handle the packets that followed CONNECT."""
        if self.state is State.AUTHENTICATING:
            try:
                self._begin(client, now_s)
            except MqttError as error:
                self._fail(error, now_s)
            else:
                self._read_on(now_s)

    def turn_away(self, error: MqttError, now_s: float) -> None:
        """Reject the login."""
        if self.state is State.AUTHENTICATING:
            self._stats.logins_refused += 1
            self._fail(error, now_s)

    def judge_again(self, revoked: Set[str], now_s: float) -> None:
        """Apply changed access rules. The connection is closed if its user is in `revoked`."""
        self._publisher.judge_again()
        if self._session.client.username in revoked:
            self.disconnect(ReasonCode.NOT_AUTHORIZED, "the client's account was removed or changed", now_s)

    def refuse(self, text: str, *, until_s: float) -> None:
        """Stop reading. Close once the earlier messages are acknowledged, but not before `until_s`."""
        self._machine.enter(State.REFUSING)
        self._refusal, self._deadline_s = text, until_s
        self._pause()

    def disconnect(self, reason: ReasonCode, text: str, now_s: float, *, explanation: str | None = None) -> None:
        """Close the connection from the broker's side. An MQTT 5 client gets the reason."""
        is_told = self.version is _V5 and self.state is State.CONNECTED
        if is_told:
            packet = encode(Disconnect(reason_code=reason, properties=Properties(reason_string=explanation)), _V5)
            if len(packet) > self.output.packet_bytes_max:
                packet = encode(Disconnect(reason_code=reason), _V5)
            self.output.acknowledge(packet)  # nothing may follow it
        self._finish(text, now_s, linger=is_told)

    def shut_down(self, now_s: float) -> None:
        """Close because the broker shuts down. The will is not published, and stays on disk for the next start."""
        if self._has_session:
            self._session.will = None
        self.disconnect(ReasonCode.SERVER_SHUTTING_DOWN, "server shutting down", now_s)

    def wait_for_intake(self) -> None:
        """Stop reading until `resume`."""
        self._waits_for_intake = True

    def resume(self, now_s: float) -> None:
        """Read from the client again, because the intake may have room."""
        self._waits_for_intake = False
        self._read_on(now_s)

    def proceed(self, now_s: float) -> None:
        """Continue the work that this connection interrupted to let the others run."""
        self._read_on(now_s)

    def _on_release(self, now_s: float) -> None:
        if self.state is State.CONNECTED:
            self._session.send_queued(now_s)
            self._read_on(now_s)
        elif self.state is State.CLOSED:
            self._close_link(now_s, linger=True)

    # Incoming packets

    @property
    def _has_session(self) -> bool:
        return self.state in (State.CONNECTED, State.REFUSING)

    @property
    def _lacks_room(self) -> bool:
        """Whether the client is not read because the host has no room for its events."""
        host = self._ingress.host
        return self._waits_for_intake and (host.refuses_some or not host.has_room)

    def _read_on(self, now_s: float) -> None:
        """Continue with the buffered packets, and resume reading unless the client must wait again."""
        if not self._is_paused:
            return
        self._last_received_s = now_s
        self._advance(now_s)
        if (
            self._machine.may_come
            and self.output.writable
            and not self._waits_for_intake
            and self not in self._clients.yielded
        ):
            self._is_paused = False
            self._link.resume_reading()

    def _pause(self) -> None:
        self._is_paused = True
        self._link.pause_reading()

    def _advance(self, now_s: float) -> None:
        """Handle the buffered packets, until none is complete or the client must wait."""
        machine, output, decoder = self._machine, self.output, self._decoder
        try:
            while machine.may_come:
                if output.gathered_bytes > self._limits.outbound_bytes_max:
                    output.flush()
                if not output.writable or self._waits_for_intake:
                    self._pause()
                    break
                if machine.state is _CONNECTED:
                    if self._session.scans and self._feed_retained(now_s):
                        break
                    if self._publisher.take_messages(now_s):
                        if not decoder.is_drained:
                            continue
                        if self._buffered_bytes or self._publisher.held_bytes:
                            break
                        return  # nothing is buffered, so there is nothing to account for
                if decoder.is_drained or not self._handle_next(now_s):
                    break
        except MqttError as error:
            self._fail(error, now_s)
        self._account(now_s)

    def _account(self, now_s: float) -> None:
        """Charge the connection's buffers to the budget, and close the largest holders if that overdraws it."""
        size = self._decoder.compact() + self._unsent_bytes
        if self._is_evicted:
            size = 0
        elif self._has_session:
            size = max(0, size + self._publisher.held_bytes - FREE_BUFFER_BYTES)
        elif self._machine.state is not _CLOSED:
            size = self._login_bytes
        if size or self._buffered_bytes:
            self._buffered_bytes = size
            self._buffers.hold(self, size)
            while isinstance(victim := self._buffers.victim(), ServerConnection):
                victim._evict(now_s)

    def _evict(self, now_s: float) -> None:
        """Abort the socket. The session stays until `connection_lost`, because a message may be on its way to it."""
        self._stats.buffer_evictions += 1
        self._warnings.add(
            "mqtt_buffers_full",
            self.client_id,
            now_s,
            peer=self.peer,
            held_bytes=self._buffered_bytes,
            reason="the buffers of all connections are full, and this one held the most, so it was closed",
        )
        self._is_evicted, self._buffered_bytes = True, 0
        self._buffers.hold(self, 0)
        self._decoder.discard()
        self.output.set_socket_full(is_full=True)
        self._link.abort()

    def _feed_retained(self, now_s: float) -> bool:
        """Send retained messages before handling further packets. Returns whether the client must wait."""
        if self._broker.retained.feed(self._session, now_s):
            self._clients.yielded[self] = None
        elif self.output.writable:
            return False
        self._pause()
        return True

    def _handle_next(self, now_s: float) -> bool:
        """Handle the next packet that the publisher has left, or a run of PUBACKs. Returns False if there is none."""
        if self._machine.state is _CONNECTED:
            first_byte = self._decoder.first_byte
            if first_byte == 0x40 and (packet_ids := self._decoder.take_pubacks()):
                self._session.acknowledge(packet_ids, now_s)
                return True
            if first_byte in _OF_SERVERS:
                raise ProtocolViolationError(f"{PacketType(first_byte >> 4).name} may not be sent by a client")
        packet = self._decoder.next_received()
        if packet is None:
            return False
        self._machine.check(packet)
        assert not isinstance(packet, Publish), "the publisher takes every valid PUBLISH"
        self._handle(packet, now_s)
        return True

    def _handle(self, packet: Packet | Oversized, now_s: float) -> None:
        match packet:
            case Oversized():
                self._publisher.on_oversized(packet, now_s)
            case Pubrel():
                self._publisher.on_pubrel(packet.packet_id, now_s)
            case Puback():
                self._session.acknowledge((packet.packet_id,), now_s, packet.reason_code)
            case Pubrec():
                self._session.receive(packet.packet_id, packet.reason_code, now_s)
            case Pubcomp():
                self._session.complete(packet.packet_id, now_s)
            case Pingreq():
                self._publisher.on_pingreq()
                self.output.send_ahead(PINGRESP)
            case Subscribe():
                self._on_subscribe(packet, now_s)
            case Unsubscribe():
                self._on_unsubscribe(packet, now_s)
            case Connect():
                self._on_connect(packet, now_s)
            case Disconnect():
                self._on_disconnect(packet, self._session, now_s)

    def _on_connect(self, packet: Connect, now_s: float) -> None:
        self._machine.enter(State.AUTHENTICATING)
        self._connect = replace(packet, password=None)
        self.output.version = packet.version
        self.output.packet_bytes_max = packet.properties.maximum_packet_size or self.output.packet_bytes_max
        self.client_id = choose_client_id(packet, self._limits, self._clients.make_client_id)
        if packet.properties.authentication_method is not None:
            raise ProtocolViolationError(
                "enhanced authentication is not supported", ReasonCode.BAD_AUTHENTICATION_METHOD
            )
        if self._clients.rules[self.rules] is None:
            self._begin(Client(self.client_id, None), now_s)
        else:
            self._pause()
            name = None if self.certificate is None else self.certificate.name or ""
            self._clients.judge_login(
                self, Login(name, self.client_id, packet.username, packet.password, self.certificate)
            )

    def _begin(self, client: Client, now_s: float) -> None:
        """Open the client's session and send CONNACK."""
        packet, output = self._connect, self.output
        self.client_id = client_id = client.client_id
        check_will(packet, client_id, self._limits, self._ingress.topics)
        expiry_s = session_expiry_s(packet, self._limits)
        agreement = agree(packet, client_id, expiry_s, self._limits, self._clients.offers())
        writes = self._journal.writes
        self._clients.make_room(self, now_s)
        will_bytes = 0 if packet.will is None else will_message(client_id, packet.will).content_bytes
        session, present = self._broker.open_session(
            client, self.rules, now_s, clean_start=packet.clean_start, will_bytes=will_bytes
        )
        self.identity = session.identity
        self._connect = replace(packet, properties=Properties())  # they may be large
        self._keep_alive_timeout_s = 1.5 * agreement.keep_alive_s
        output.send_window = agreement.send_window
        self._broker.wills.make_way(session, packet.will, now_s)
        session.attach(output, expiry_s, packet.properties.topic_alias_maximum or 0)
        self._broker.wills.deposit(session, packet.will, self._keep_alive_timeout_s)
        self._session = session
        self._publisher = Publisher(self._context, self._ingress, self, session, self._decoder, now_s=now_s)
        if is_bridge(packet):
            self._publisher.expect_resends(["#"], now_s)
        self._machine.enter(State.CONNECTED)
        self._clients.connections[client_id] = self
        self._stats.clients_admitted += 1
        if self._journal.writes != writes:
            output.wait_for_journal()
        self._say(replace(agreement.connack, session_present=present and not packet.is_v31), self.version)
        session.send_queued(now_s)
        if self._stats.shared_subscriptions_now:
            self._broker.adopt_shared(session.subscriptions, now_s)
        log.debug("mqtt_connected", client_id=client_id, peer=self.peer, session_present=present)
        if self._clients.on_connect is not None:
            self._clients.on_connect(client_id)

    def _on_subscribe(self, packet: Subscribe, now_s: float) -> None:
        broker = self._broker
        bridged = [one.topic_filter for one in packet.subscriptions if one.no_local and one.retain_as_published]
        self._publisher.expect_resends(bridged, now_s)
        if self._connect.is_bridge:  # its own messages must not loop back to it
            wanted = (replace(one, no_local=True, retain_as_published=True) for one in packet.subscriptions)
            packet = replace(packet, subscriptions=tuple(wanted))
        answers = broker.subscribe(self._session, packet, now_s)
        if self.version is not _V5:
            answers = [ReasonCode.UNSPECIFIED_ERROR if answer.is_error else answer for answer in answers]
        self._confirm(Suback(packet_id=packet.packet_id, reason_codes=tuple(answers)))
        if self._stats.shared_subscriptions_now:
            broker.adopt_shared({one.topic_filter for one in packet.subscriptions}, now_s)
        if self._clients.on_subscribe is not None:
            self._clients.on_subscribe(self.client_id)

    def _on_unsubscribe(self, packet: Unsubscribe, now_s: float) -> None:
        bridged = [one for one in packet.topic_filters if one not in self._session.subscriptions]
        self._publisher.expect_resends(bridged, now_s)
        answers = self._broker.unsubscribe(self._session, packet.topic_filters)
        self._confirm(Unsuback(packet_id=packet.packet_id, reason_codes=tuple(answers) if self.version is _V5 else ()))

    def _confirm(self, answer: Suback | Unsuback) -> None:
        if self._session.is_kept:
            self.output.wait_for_journal()
        self._say(answer, self.version)

    def _say(self, packet: Packet, version: ProtocolVersion) -> None:
        """Send a packet, unless it is above the client's Maximum Packet Size (MQTT 5, section 3.1.2.11.4)."""
        if len(data := encode(packet, version)) <= self.output.packet_bytes_max:
            self.output.send(data)

    def _on_disconnect(self, packet: Disconnect, session: Session, now_s: float) -> None:
        expiry_s = packet.properties.session_expiry_interval_s
        if expiry_s is not None:
            if expiry_s and not session.expiry_interval_s:
                raise ProtocolViolationError("DISCONNECT may not set a session expiry interval if it was 0 in CONNECT")
            session.expiry_interval_s = min(expiry_s, self._limits.session_expiry_max_s)
        self._publisher.on_disconnect(now_s)
        publish_will = packet.reason_code is not ReasonCode.SUCCESS
        self._finish("disconnect", now_s, publish_will=publish_will)

    # Closing

    def _fail(self, error: MqttError, now_s: float) -> None:
        """Close the connection after a protocol error or a rejected login."""
        stats = self._stats
        if error.reason_code in _ACCESS_REFUSED:
            self._warnings.add(
                "mqtt_not_authorized",
                self.client_id,
                now_s,
                username=self._connect.username,
                peer=self.peer,
                reason=str(error),
            )
        elif error.reason_code is ReasonCode.SERVER_BUSY:
            self._warnings.add("mqtt_server_busy", self.client_id, now_s, peer=self.peer, reason=str(error))
        else:
            log.info(
                "mqtt_protocol_error",
                client_id=self.client_id,
                peer=self.peer,
                reason=error.reason_code.name,
                error=str(error),
            )
        if self._has_session:
            stats.protocol_errors += 1
            self.disconnect(error.reason_code, "protocol error", now_s, explanation=str(error))
            return
        version = self._decoder.version
        if isinstance(error, UnsupportedVersionError):
            version = _V5 if error.level & 0x7F >= _V5 else ProtocolVersion.V311
        if version is None:
            stats.protocol_errors += 1
        else:
            stats.connections_refused += 1
            reason = error.reason_code if version is _V5 else ConnectReturnCode.for_reason(error.reason_code)
            connack = Connack(reason_code=reason)
            if version is _V5 and self.certificate is not None:  # an authenticated client may know the cause
                explained = replace(connack, properties=Properties(reason_string=str(error)[:_REASON_CHARS_MAX]))
                connack = explained if len(encode(explained, _V5)) <= self.output.packet_bytes_max else connack
            self._say(connack, version)
        self._finish("refused", now_s, linger=version is not None)

    def _finish(self, text: str, now_s: float, *, publish_will: bool = True, linger: bool = False) -> None:
        """Close the connection and leave the session. Further calls do nothing."""
        if self.state is State.CLOSED:
            return
        had_session = self._has_session
        self._machine.enter(State.CLOSED)
        self._decoder.discard()
        self._clients.yielded.pop(self, None)
        if had_session:
            self._publisher.close(now_s)
        self._close_link(now_s, linger=linger)
        if not had_session:
            return
        del self._clients.connections[self.client_id]
        was_paused = self._lacks_room or now_s < self._spares_will_until_s  # then its silence proves nothing
        self._broker.leave(self._session, publish_will=publish_will and not was_paused, now_s=now_s)
        log.debug("mqtt_disconnected", client_id=self.client_id, peer=self.peer, reason=text)
        if self._clients.on_disconnect is not None:
            self._clients.on_disconnect(self.client_id, text)

    def _close_link(self, now_s: float, *, linger: bool) -> None:
        """Close the socket once no packet waits for the journal.

        With `linger`, incoming bytes are read and dropped until the client closes too. Closing a socket with unread
        bytes resets it, and the client would lose the broker's last packet.
        """
        self._last_received_s, self._deadline_s = now_s, now_s + self._limits.linger_ms_max / 1000
        self.output.flush()
        if self.output.is_held:
            return
        if linger:
            self._link.close_for_writing()
        else:
            self._link.close()
