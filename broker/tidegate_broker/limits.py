"""Defines every limit of the broker, with the reason for its default."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class EndpointLimits:
    """The limits of one broker. `budget` derives the capacities of its memory pools from them."""

    connections_max: int = 1_000
    """Clients at once: the devices of a large site."""
    user_connections_max: int | None = None
    """Connections of one user name, which may have twice as many sessions. Devices often share an account."""
    user_share: float = 1.0
    """The part of all subscriptions and retained messages that one user name may hold."""
    buffered_bytes_max: int = 25_165_824
    """Bytes in the buffers of all connections, beyond 8 KiB for each. Above it, the largest holder is closed."""
    tls_buffer_bytes: int = 65_536
    """The size of one TLS read or write. A connection keeps a buffer of this size for each direction."""
    spare_sockets_max: int = 128
    """Sockets above that, for clients that are told that the server is busy, or take over their own connection."""
    connect_timeout_ms: int = 10_000
    """From accept to CONNECT; longer is a port scanner or a slow loris. A radio with a 2 s round trip fits well."""
    packet_bytes_max: int = 1_048_576
    """Remaining length of a packet; announced to MQTT 5 clients as Maximum Packet Size. Kafka takes records of about
    1 MB by default, so that a larger event could not leave the edge."""
    payload_bytes_max: int = 268_435_455
    """Of a message; by default only its packet counts."""
    client_id_bytes_max: int = 256
    """MQTT 3.1.1 asks servers for at least 23; device ids made of a UUID and a path fit into 256."""
    topic_bytes_max: int = 1_024
    """UTF-8 bytes of a topic name or filter. Real ones have less than 200; the specification allows 65,535."""
    allow_control_characters: bool = True
    """In topics and all other strings. A receiver may refuse them, and so may a subscriber (MQTT 5, section 5.4.9)."""
    reserved_topics: tuple[str, ...] = ()
    """Beginnings of topics on which a client hears only what the host hands it (`MqttEndpoint.hand`)."""
    topic_levels_max: int = 32
    """Levels of a topic name or filter: the trie that matches them is as deep as this."""
    subscriptions_per_session_max: int = 20_000
    """Filters of one session; Home Assistant names several topics for each entity of a site, one by one."""
    subscriptions_max: int = 50_000
    """Filters of all sessions together."""
    will_bytes_max: int = 16_384
    """Topic, payload and properties of a will: it says in a few words that a device is gone."""
    sessions_max: int = 4_000
    """Sessions kept, connected or not. Beyond it the disconnected session that was left longest ago is dropped."""
    session_expiry_max_s: int = 604_800
    """A week. MQTT 3.1.1 sessions without Clean Session never expire by themselves; here they do after this."""
    keep_alive_max_s: int = 3_600
    """MQTT 5 clients that ask for more, or for 0 (none), are told this as Server Keep Alive; so half-open connections
    are noticed within 90 minutes. MQTT 3.1.1 has no way to say so: its clients get what they ask for."""
    receive_maximum: int = 1_024
    """QoS 1 and 2 PUBLISH packets that an MQTT 5 client may have unacknowledged; ten times what clients use."""
    qos2_total_max: int = 262_144
    """QoS 2 messages between PUBLISH and PUBREL, of all sessions together: each is a packet id to be remembered. MQTT
    3.1.1 has no Receive Maximum: a client may use all 65,535 packet ids at once, and paho-mqtt sends everything that it
    has queued before it answers the first PUBREC. Beyond it, the client that sends one more is closed."""
    topic_alias_maximum: int = 64
    """Topic aliases on one connection, in each direction; a device has few topics."""
    group_messages_max: int = 5_000
    """Messages of one call of `append`; more would not make a commit cheaper, only acknowledgements later."""
    group_bytes_max: int = 4_194_304
    """Packet bytes of one call of `append`; a group may pass it by one packet."""
    held_bytes_max: int = 33_554_432
    """Bytes received and not yet appended; beyond it, publishing connections are not read. A second of a full
    gigabit link would be 120 MB; a disk that stalls for longer is to be felt by the devices, not by our memory."""
    inflight_max: int = 100
    """QoS 1 and 2 messages sent to a subscriber and not yet acknowledged, unless its Receive Maximum is lower."""
    queued_messages_max: int = 1_000
    """QoS 1 and 2 messages that wait for one session, connected or not. The newest is dropped, and counted."""
    queued_bytes_max: int = 4_194_304
    """Topic and payload bytes that wait for one session."""
    queued_bytes_total_max: int = 67_108_864
    """The same, of all sessions together."""
    queue_qos0_messages: bool = False
    """Whether QoS 0 messages are queued for a session whose client is offline. They count against the queue limits."""
    outbound_bytes_max: int = 1_048_576
    """Bytes written to one connection that its socket has not taken. Beyond it the connection is not read, QoS 0
    messages for it are dropped and counted, and others wait in the session."""
    write_stall_timeout_ms: int = 30_000
    """A connection that stays above `outbound_bytes_max` for so long is closed: its client does not read."""
    refusal_pause_ms: int = 5_000
    """How long an MQTT 3.1.1 client waits for its connection to be closed after it published what it may not: it has
    not been told, and comes back with the same message. Used only where the host can't record the message as lost."""
    linger_timeout_ms: int = 1_000
    """How long a connection that we close with a word is read on, so that the word is not lost to a reset: a client
    that is still sending learns why. It counts from the last bytes that came, up to `linger_ms_max`."""
    linger_ms_max: int = 5_000
    """Time for a slow client to answer all that stands before that word."""
    retain_available: bool = True
    """Without it MQTT 5 clients are told so; of others a retained message is taken as an ordinary one."""
    retained_messages_max: int = 10_000
    """Retained messages; a new topic beyond it is not retained, and is logged and counted."""
    retained_bytes_max: int = 16_777_216
    """Topic and payload bytes of all retained messages."""

    @classmethod
    def for_connections(cls, connections_max: int) -> EndpointLimits:
        """The limits, with room for so many clients, who come and go, with some topic filters each."""
        usual = cls()
        return cls(
            connections_max=connections_max,
            sessions_max=max(usual.sessions_max, 2 * connections_max),
            buffered_bytes_max=max(usual.buffered_bytes_max, 24_576 * connections_max),
            subscriptions_max=max(usual.subscriptions_max, 10 * connections_max),
        )
