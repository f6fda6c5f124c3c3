"""Defines the downlink's messages: commands, their outcomes, polls and replies. No I/O.

    sender --Command--> tidegate.commands --> bridge --RING--> edge
                        tidegate.outcomes <-- bridge <--Poll-- edge     outcomes
                                              bridge --Reply-> edge     commands

An edge polls only after a notification (`RING`) or when it has outcomes, and repeats a poll until it has the reply. A
command is known everywhere by its edge and its id, never by an offset: a rolled-back core can use offsets again.
"""

import base64
import json
import re
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final, Self

from tidegate_wire.errors import RefusedError
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, get_optional, strings, to_json
from tidegate_wire.uplink.topics import is_edge_id

COMMANDS_STREAM: Final = "tidegate.commands"
OUTCOMES_STREAM: Final = "tidegate.outcomes"

COMMAND_TOPICS: Final = "tidegate/commands/"
ANSWER_TOPICS: Final = "tidegate/answers/"
"""The topic prefixes at an edge. Both are followed by `DEVICE/ID`."""

CANCEL_TOPIC: Final = "cancel"
"""The `topic` of a command without a device that cancels another one of its channel. The payload is that one's id."""

ALL: Final = "*"
RING: Final = b"{}"

EXPIRES_S: Final = 3_600
EXPIRES_S_MAX: Final = 30 * 86_400
PAYLOAD_BYTES_MAX: Final = 64 * 1024
"""The largest payload of a command or an answer. In base64 it still fits AWS IoT Core's packet limit."""
MESSAGE_BYTES_MAX: Final = 120 * 1024
"""The largest poll or reply."""
PAGE_BYTES: Final = 16 * 1024
"""The size up to which a poll or a reply is filled. It takes half a minute on the slowest link."""
TEXT_LENGTH_MAX: Final = 256
REASON_LENGTH_MAX: Final = 2_000
_CODE_LENGTH_MAX: Final = 32

NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
"""The pattern of a command's id, and of a channel's name."""

_UNFIT: Final = re.compile("[\0-\x1f\x7f-\x9f\ud800-\udfff]")
_COMMAND_KEYS: Final = frozenset(
    {"edge", "device", "id", "payload", "payload_base64", "topic", "expires_s", "once", "answer", "retain", "sender"}
)

Key = tuple[str, str]
"""A command's id and one device, within an edge."""


def commands_stream(channel: str = "") -> str:
    """Return the stream of a channel. Each channel has its own, so that the core's ACLs can say who may write to it."""
    return f"{COMMANDS_STREAM}.{channel}" if channel else COMMANDS_STREAM


class RefusalCode(StrEnum):
    """The causes of a refusal that programs act on. A later version may send others."""

    NO_RULE = "no rule"
    """No rule of the edge's setting `commands` allows the command."""
    UNKNOWN_HANDLER = "unknown handler"
    """The edge does not know the `topic` of a command to the edge itself."""
    ROLLED_BACK = "rolled back"
    """The edge has tried new settings, and rolled them back."""


_CODES_BY_TEXT: Final = {
    "no rule of the edge's setting `commands` lets": RefusalCode.NO_RULE,
    "the edge itself takes the topics": RefusalCode.UNKNOWN_HANDLER,
    "went back from": RefusalCode.ROLLED_BACK,
}
"""An edge of 0.6.0 sends no code, and a bridge of 0.6.0 passes none on. There, the start of the reason gives it."""


class CommandRefusedError(RefusedError):
    """The edge refuses a command. `code` is a `RefusalCode`, or empty."""

    def __init__(self, reason: str, code: str = "") -> None:
        super().__init__(reason)
        self.code = code


def too_old(software: str) -> str:
    """Return the reason for an edge whose version lacks a feature. `software` is empty if it is unknown."""
    return f"its edge is too old for this{f' ({software})' if software else ''}; upgrade Tidegate at the site"


def why_refused(outcome: Outcome, software: str = "") -> str:
    """Return the reason for a final outcome that is not an answer."""
    return too_old(software) if outcome.code == RefusalCode.UNKNOWN_HANDLER else outcome.reason or outcome.status.value


def implied_id(offset: int, time_ms: int) -> str:
    """Return the id of a command whose record names none."""
    return f"{offset}-{time_ms}"


class Status(StrEnum):
    """The steps of a command, in the order in which they can happen."""

    SENT = "sent"
    """A bridge is sending it to the edge. From here on, only the edge can decide its outcome."""
    ACCEPTED = "accepted"
    """It is on the edge's disk."""
    CLAIMED = "claimed"
    """The edge asks for the one attempt that a command with `once` has."""
    DELIVERED = "delivered"
    EXPIRED = "expired"
    REFUSED = "refused"
    ANSWERED = "answered"


@dataclass(frozen=True, slots=True, kw_only=True)
class Command:
    """A record of a commands stream.

    Raises:
        UplinkMessageError: on construction, if a field is invalid. The message names the field.
    """

    edge: str
    device: str
    """An MQTT client id; `ALL`; or empty for the edge itself."""
    id: str
    payload: bytes = b""
    topic: str = ""
    """The topic to use instead of the device's command topic. In a command to the edge itself, it names the handler."""
    expires_s: float = EXPIRES_S
    once: bool = False
    """Whether to deliver at most once. If a delivery is uncertain, the command is not retried."""
    answer: bool = False
    """Whether the command waits for the device's answer, instead of ending with its delivery."""
    retain: bool = False
    """The edge publishes it on `topic` as a retained message. `device` is empty, so an older edge refuses it."""
    sender: str = ""
    """The sender's name, as given by the sender. It is not verified."""
    channel: str = ""
    time_ms: int = 0
    """The record's timestamp. Like `channel`, it is not in the record's value."""

    def __post_init__(self) -> None:
        if not is_edge_id(self.edge):
            raise UplinkMessageError(f"'edge' is {self.edge[:140]!r}, which is not a valid edge id")
        if not NAME.fullmatch(self.id):
            raise UplinkMessageError("'id' must be a letter or digit, then up to 63 letters, digits, '.', '_' and '-'")
        for name, text in (("device", self.device), ("topic", self.topic), ("sender", self.sender)):
            if len(text) > TEXT_LENGTH_MAX or _UNFIT.search(text):
                raise UplinkMessageError(f"{name!r} has control characters, or more than {TEXT_LENGTH_MAX}")
        if {"+", "#"} & set(self.device + self.topic):
            raise UplinkMessageError("'device' and 'topic' can't have + or #; all devices are \"*\"")
        if type(self.expires_s) not in (int, float) or not 0 < self.expires_s <= EXPIRES_S_MAX:
            raise UplinkMessageError(f"'expires_s' must be a number above 0, and at most {EXPIRES_S_MAX} (30 days)")
        if len(self.payload) > PAYLOAD_BYTES_MAX:
            raise UplinkMessageError(f"'payload' has {len(self.payload)} bytes; the limit is {PAYLOAD_BYTES_MAX}")
        if self.retain:
            self._check_retained()

    def _check_retained(self) -> None:
        if self.device:
            raise UplinkMessageError("'retain' reaches every subscriber of 'topic', so it can't name a device")
        if not self.topic or self.topic.startswith("$") or self.topic.partition("/")[0] == "tidegate":
            raise UplinkMessageError("'retain' needs a 'topic' that does not begin with $ or tidegate/")
        if self.once or self.answer:
            raise UplinkMessageError("'retain' can't be combined with 'once' or 'answer'")

    @property
    def key(self) -> Key:
        """The key that identifies the command at its edge."""
        return self.id, self.device

    @property
    def cancels(self) -> str | None:
        """The id of the command that this one cancels; None if it is an ordinary command."""
        is_cancellation = self.topic == CANCEL_TOPIC and not (self.device or self.retain)
        return self.payload[:TEXT_LENGTH_MAX].decode(errors="replace") if is_cancellation else None

    @property
    def cancelled_reason(self) -> str:
        """The `reason` with which the command that this one cancels is refused."""
        return f"cancelled by {self.sender}" if self.sender else "cancelled"

    @property
    def expires_ms(self) -> int:
        """The Unix time from which the command is no longer delivered."""
        return min(self.time_ms + round(1000 * self.expires_s), 2**63 - 1)  # a sender may choose any timestamp

    @property
    def device_topic(self) -> str:
        """The topic on which the device receives the command."""
        return self.topic or f"{COMMAND_TOPICS}{self.device}/{self.id}"

    def outcome(self, status: Status, time_ms: int, **facts: Any) -> Outcome:
        """Build an outcome of this command."""
        is_final = status in (Status.EXPIRED, Status.REFUSED, Status.ANSWERED)
        return Outcome(
            edge=self.edge,
            device=self.device,
            id=self.id,
            status=status,
            final=is_final or (status is Status.DELIVERED and not self.answer),
            time_ms=time_ms,
            sender=self.sender,
            channel=self.channel,
            **facts,
        )

    def encode(self) -> bytes:
        """The record's value; its key is the edge."""
        return to_json(self._value())

    @classmethod
    def from_record(cls, stream: str, offset: int, time_ms: int, key: bytes | None, value: bytes | None) -> Self:
        """Read a record. An unknown field is an error here: a misspelt `once` must not pass.

        Raises:
            UplinkMessageError: the record is not a valid command.
        """
        fields = from_json(value or b"", "command")
        if unknown := fields.keys() - _COMMAND_KEYS:
            raise UplinkMessageError(f"{min(unknown)[:64]!r} is not one of {', '.join(sorted(_COMMAND_KEYS))}")
        implied = {"edge": (key or b"").decode(errors="replace"), "id": implied_id(offset, time_ms)}
        return cls.from_fields(implied | fields | {"channel": stream[len(COMMANDS_STREAM) + 1 :], "time_ms": time_ms})

    def to_fields(self) -> dict[str, Any]:
        """Return all fields as JSON values."""
        return self._value() | _said(channel=self.channel, time_ms=self.time_ms)

    @classmethod
    def from_fields(cls, fields: Any) -> Self:
        """The reverse of `to_fields`.

        Raises:
            UplinkMessageError: the fields are not those of a command.
        """
        return cls(
            **{name: get(fields, name, str) for name in ("edge", "device", "id")},
            **{name: get(fields, name, str, "") for name in ("topic", "sender", "channel")},
            payload=_read_bytes(fields, "payload"),
            expires_s=fields.get("expires_s", EXPIRES_S),
            once=get(fields, "once", bool, False),
            answer=get(fields, "answer", bool, False),
            retain=get(fields, "retain", bool, False),
            time_ms=get(fields, "time_ms", int, 0),
        )

    def _value(self) -> dict[str, Any]:
        return (
            {"edge": self.edge, "device": self.device, "id": self.id, "expires_s": self.expires_s}
            | _bytes_field("payload", self.payload)
            | _said(topic=self.topic, once=self.once, answer=self.answer, retain=self.retain, sender=self.sender)
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """A record of `tidegate.outcomes`: an intermediate or final result of a command."""

    edge: str
    device: str
    """A command to `ALL` has outcomes for each device, and ends with one for `ALL`."""
    id: str
    status: Status
    final: bool
    """The command has ended. The first such outcome counts."""
    time_ms: int
    reason: str = ""
    code: str = ""
    """With `REFUSED`: a `RefusalCode`, or empty."""
    answer: bytes = b""
    in_doubt: bool = False
    """The command has expired or was refused, but the device may have received it."""
    sender: str = ""
    channel: str = ""
    claim: str = ""
    """With `CLAIMED`: a random word of the edge's process. With `SENT`: the id that this cancellation withdraws."""

    @property
    def key(self) -> Key:
        """The key that identifies the outcome's command at its edge."""
        return self.id, self.device

    @property
    def ok(self) -> bool:
        """Whether it is delivered or answered."""
        return self.status in (Status.DELIVERED, Status.ANSWERED)

    def json(self) -> Any:
        """The answer, read as JSON.

        Raises:
            ValueError: the answer is not JSON.
        """
        return json.loads(self.answer)

    def encode(self) -> bytes:
        """The record's value; its key is the edge."""
        return to_json(self.to_fields())

    @classmethod
    def decode(cls, payload: bytes | memoryview) -> Self:
        """Read a record's value.

        Raises:
            UplinkMessageError: the value is not a valid outcome.
        """
        return cls.from_fields(from_json(payload, "outcome"))

    def to_fields(self) -> dict[str, Any]:
        """Return the fields as JSON values, without the empty ones."""
        return (
            {name: getattr(self, name) for name in ("edge", "device", "id", "status", "final", "time_ms")}
            | _bytes_field("answer", self.answer)
            | _said(reason=self.reason[:REASON_LENGTH_MAX], code=self.code[:_CODE_LENGTH_MAX], in_doubt=self.in_doubt)
            | _said(sender=self.sender, channel=self.channel, claim=self.claim)
        )

    @classmethod
    def from_fields(cls, fields: Any) -> Self:
        """The reverse of `to_fields`.

        Raises:
            UplinkMessageError: the fields are not those of an outcome.
        """
        texts = {name: get(fields, name, str) for name in ("edge", "device", "id")}
        texts |= {name: get(fields, name, str, "") for name in ("reason", "code", "sender", "channel", "claim")}
        try:
            "".join(texts.values()).encode()
            status = Status(get(fields, "status", str))
        except ValueError as error:
            raise UplinkMessageError(f"outcome: {error}") from error
        if status is Status.REFUSED and not texts["code"]:
            texts["code"] = next(
                (code for text, code in _CODES_BY_TEXT.items() if texts["reason"].startswith(text)), ""
            )
        return cls(
            **texts,
            status=status,
            final=get(fields, "final", bool),
            time_ms=get(fields, "time_ms", int),
            answer=_read_bytes(fields, "answer"),
            in_doubt=get(fields, "in_doubt", bool, False),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Poll:
    """An edge's message that reports outcomes and asks for commands."""

    word: str
    """A random token, which the reply repeats."""
    outcomes: tuple[Outcome, ...] = ()
    asks: tuple[Key, ...] = ()
    """The commands whose state the edge asks for, because its disk may have been restored from a backup."""
    again_after: str | None = None
    """Set if the edge has lost commands.

    It asks again for those that it had accepted after this id, or for all if the id is empty.
    """
    bytes_max: int = MESSAGE_BYTES_MAX
    """The largest message that the broker in between allows."""

    def encode(self) -> bytes:
        """The JSON payload."""
        outcomes = [outcome.to_fields() for outcome in self.outcomes]
        fields = _said(word=self.word, outcomes=outcomes, asks=self.asks, bytes_max=self.bytes_max)
        return to_json(fields if self.again_after is None else fields | {"again_after": self.again_after})

    @classmethod
    def decode(cls, payload: bytes | memoryview) -> Self:
        """Read a payload.

        Raises:
            UplinkMessageError: it is not a poll.
        """
        if len(payload) > MESSAGE_BYTES_MAX:
            raise UplinkMessageError(f"poll: {len(payload)} bytes; the limit is {MESSAGE_BYTES_MAX}")
        fields = from_json(payload, "poll")
        word, again_after = get(fields, "word", str), get_optional(fields, "again_after", str)
        if not (NAME.fullmatch(word) and NAME.fullmatch(again_after or word)):
            raise UplinkMessageError("poll: 'word' or 'again_after' is no id")
        return cls(
            word=word,
            outcomes=tuple(map(Outcome.from_fields, get(fields, "outcomes", list, []))),
            asks=_keys(fields, "asks"),
            again_after=again_after,
            bytes_max=min(get(fields, "bytes_max", int), MESSAGE_BYTES_MAX),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Reply:
    """A bridge's answer to a poll. It confirms that the core has stored the poll's outcomes."""

    word: str
    time_ms: int
    """The bridge's clock, by which commands expire."""
    commands: tuple[Command, ...] = ()
    """The oldest commands that the edge has not accepted yet."""
    known: tuple[tuple[str, str, Status], ...] = ()
    """The id, device and status of the commands that the poll asked about or failed to claim, if they are past
    ACCEPTED.
    """
    granted: tuple[Key, ...] = ()
    """The poll's claims that were granted, because they reached the core first."""
    held: int = 0
    """How many commands the edge has accepted and not ended."""
    restored_ms: int = 0
    """When the core was restored from a backup. It may have lost the claims of older commands."""

    def encode(self) -> bytes:
        """The JSON payload."""
        commands = [command.to_fields() for command in self.commands]
        said = _said(
            commands=commands, known=self.known, granted=self.granted, held=self.held, restored_ms=self.restored_ms
        )
        return to_json({"word": self.word, "time_ms": self.time_ms} | said)

    @classmethod
    def decode(cls, payload: bytes | memoryview) -> Self | None:
        """Read a payload; None if it is a `RING`.

        Raises:
            UplinkMessageError: it is neither.
        """
        fields = from_json(payload, "reply")
        if "word" not in fields:
            return None
        try:
            known = tuple((str(name), str(device), Status(status)) for name, device, status in fields.get("known", ()))
        except (TypeError, ValueError) as error:
            raise UplinkMessageError(f"reply: {error}") from error
        return cls(
            word=get(fields, "word", str),
            time_ms=get(fields, "time_ms", int),
            commands=tuple(map(Command.from_fields, get(fields, "commands", list, []))),
            known=known,
            granted=_keys(fields, "granted"),
            held=get(fields, "held", int, 0),
            restored_ms=get(fields, "restored_ms", int, 0),
        )


def payload_bytes(payload: object) -> bytes:
    """Return the bytes that a device receives. Bytes and text are unchanged, and anything else is encoded as JSON.

    Raises:
        UplinkMessageError: the value can't be encoded as JSON.
    """
    if isinstance(payload, bytes | bytearray | memoryview):
        return bytes(payload)
    try:
        if isinstance(payload, str):
            return payload.encode()
        return json.dumps(payload, separators=(",", ":"), ensure_ascii=False, allow_nan=False).encode()
    except (TypeError, ValueError, RecursionError) as error:
        raise UplinkMessageError(f"'payload' is neither bytes, text nor JSON: {error}") from error


def _keys(fields: dict[str, Any], name: str) -> tuple[Key, ...]:
    keys = get(fields, name, list, [])
    if any(not isinstance(key, list) or len(key) != 2 or _UNFIT.search("".join(strings(key, name))) for key in keys):
        raise UplinkMessageError(f"{name!r} holds something that is not an id and a device")
    return tuple((key[0], key[1]) for key in keys)


def _said(**fields: Any) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value}


def _bytes_field(name: str, value: bytes) -> dict[str, Any]:
    """Encode bytes as text if possible.

    Use base64 if they are not text, or if their escapes would make the message too large.
    """
    text = value.decode(errors="replace")
    if text.encode() == value and len(to_json({name: text})) <= PAYLOAD_BYTES_MAX * 4 // 3:
        return _said(**{name: text})
    return {f"{name}_base64": base64.b64encode(value).decode()}


def _read_bytes(fields: dict[str, Any], name: str) -> bytes:
    coded = get_optional(fields, f"{name}_base64", str)
    if coded is None:
        return payload_bytes(fields.get(name, ""))
    if name in fields:
        raise UplinkMessageError(f"{name!r} and '{name}_base64' exclude each other")
    try:
        return base64.b64decode(coded, validate=True)
    except ValueError as error:
        raise UplinkMessageError(f"'{name}_base64' is not base64") from error
