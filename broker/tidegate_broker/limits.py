"""Defines every limit of the broker, with the reason for its default."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class EndpointLimits:
    """The limits of one broker. `budget` derives the capacities of its memory pools from them."""

    connections_max: int = 1_000
    """The clients that may be connected at once. The default suits a large site."""
    user_connections_max: int | None = None
    """The most connections of one user name, which may have twice as many sessions. Devices often share an account."""
    user_share: float = 1.0
    """The part of all subscriptions and retained messages that one user name may hold."""
    buffered_bytes_max: int = 25_165_824
    """Bytes in the buffers of all connections, beyond 8 KiB for each. Above it, the largest holder is closed."""
    tls_buffer_bytes: int = 65_536
    """The size of one TLS read or write. A connection keeps a buffer of this size for each direction."""
    spare_sockets_max: int = 128
    """Additional sockets, for clients that get "server busy" or that take over their own connection."""
    connect_timeout_ms: int = 10_000
    """The time from accept to CONNECT. It is ample for a radio link with a round trip of 2 s."""
    packet_bytes_max: int = 1_048_576
    """The remaining length of a packet, announced to MQTT 5 clients as Maximum Packet Size. Kafka accepts records of
    about 1 MB by default, so a larger event could not leave the edge.
    """
    payload_bytes_max: int = 268_435_455
    """The payload of a message. By default only `packet_bytes_max` limits it."""
    client_id_bytes_max: int = 256
    """MQTT 3.1.1 asks servers for at least 23; device ids made of a UUID and a path fit into 256."""
    topic_bytes_max: int = 1_024
    """UTF-8 bytes of a topic name or filter. Real ones have less than 200; the specification allows 65,535."""
    allow_control_characters: bool = True
    """Whether topics and other strings may contain them. A subscriber may reject them (MQTT 5, section 5.4.9)."""
    reserved_topics: tuple[str, ...] = ()
    """Topic prefixes on which only the host publishes. The endpoint's `reserved_readers` decides who receives them."""
    topic_levels_max: int = 32
    """The levels of a topic name or filter. This bounds the depth of the tree that matches them."""
    subscriptions_per_session_max: int = 20_000
    """The filters of one session. Home Assistant subscribes to several topics for each entity of a site."""
    subscriptions_max: int = 50_000
    """Filters of all sessions together."""
    will_bytes_max: int = 16_384
    """The topic, payload and properties of a will. Real wills are a few words."""
    sessions_max: int = 4_000
    """All sessions, connected or not. Beyond this limit, the session that has been offline longest is dropped."""
    session_expiry_max_s: int = 604_800
    """The longest session expiry, by default a week.

    It also applies to persistent MQTT 3.1.1 sessions, which have no expiry of their own.
    """
    keep_alive_max_s: int = 3_600
    """MQTT 5 clients that ask for more, or for none, get this as Server Keep Alive. So a half-open connection is
    noticed within 90 minutes. MQTT 3.1.1 has no such field, and its clients get what they ask for.
    """
    receive_maximum: int = 1_024
    """QoS 1 and 2 PUBLISH packets that an MQTT 5 client may have unacknowledged; ten times what clients use."""
    qos2_total_max: int = 262_144
    """The QoS 2 messages of all sessions that are between PUBLISH and PUBREL. MQTT 3.1.1 has no Receive Maximum, and
    paho-mqtt may use all 65,535 packet ids before it answers the first PUBREC. A client that exceeds it is closed.
    """
    topic_alias_maximum: int = 64
    """Topic aliases on one connection, in each direction; a device has few topics."""
    group_messages_max: int = 5_000
    """The messages of one call of `append`. More would delay acknowledgements without making a commit cheaper."""
    group_bytes_max: int = 4_194_304
    """The topic, payload and property bytes of one call of `append`. A group may exceed this by one message."""
    held_bytes_max: int = 33_554_432
    """The memory of messages that wait for the disk. Beyond it, publishers are not read (backpressure). One identity
    may use half of it. Identities that hold very little may use a reserve of the same size again.
    """
    inflight_max: int = 100
    """QoS 1 and 2 messages sent to a subscriber and not yet acknowledged, unless its Receive Maximum is lower."""
    queued_messages_max: int = 1_000
    """QoS 1 and 2 messages that wait for one session, connected or not. The newest is dropped, and counted."""
    queued_bytes_max: int = 4_194_304
    """Topic and payload bytes that wait for one session."""
    queued_bytes_total_max: int = 67_108_864
    """The topic and payload bytes that wait for all sessions together. Beyond it, large offline queues make room."""
    queue_qos0_messages: bool = False
    """Whether QoS 0 messages are queued for a session whose client is offline. They count against the queue limits."""
    outbound_bytes_max: int = 1_048_576
    """Bytes written to one connection that its socket has not taken. Beyond it the connection is not read, QoS 0
    messages for it are dropped and counted, and others wait in the session."""
    write_stall_timeout_ms: int = 30_000
    """A connection that stays above `outbound_bytes_max` for so long is closed: its client does not read."""
    refusal_pause_ms: int = 5_000
    """The delay before an MQTT 3.1.1 client is closed for publishing on a forbidden topic. It slows the client's
    retries of that message. It applies only if the host can't record the message as lost.
    """
    linger_timeout_ms: int = 1_000
    """How long the broker keeps reading after its last packet, so that a TCP reset does not destroy that packet. The
    time counts from the last received bytes, up to `linger_ms_max`.
    """
    linger_ms_max: int = 5_000
    """The longest time that a closed connection is still read."""
    retain_available: bool = True
    """If False, CONNACK tells MQTT 5 clients so, and retained messages of other clients count as ordinary ones."""
    retained_messages_max: int = 10_000
    """Retained messages; a new topic beyond it is not retained, and is logged and counted."""
    retained_bytes_max: int = 16_777_216
    """Topic and payload bytes of all retained messages."""

    @classmethod
    def for_connections(cls, connections_max: int) -> EndpointLimits:
        """Return limits with room for this many connections, for their offline sessions and for some filters each."""
        usual = cls()
        return cls(
            connections_max=connections_max,
            sessions_max=max(usual.sessions_max, 2 * connections_max),
            buffered_bytes_max=max(usual.buffered_bytes_max, 24_576 * connections_max),
            subscriptions_max=max(usual.subscriptions_max, 10 * connections_max),
        )
