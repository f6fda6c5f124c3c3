"""Encodes and decodes an edge's routine certificate check on the uplink. No I/O.

A bridge offers the check with the user property `OFFER` in its CONNACK. Any client of a broker could forge a `Welcome`,
but only the other end of the TLS connection can send a CONNACK.

The edge publishes a `Check` on its `check` topic, and the bridge answers at once on the `welcome` topic. The answer
never holds a certificate or a refusal: for those, it sends the edge to the join port. When the edge's revocations
change, the bridge publishes `NOTIFICATION`, and the edge checks again.
"""

from dataclasses import dataclass, field
from typing import Any, Final, Self

from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, get_optional, to_json

OFFER: Final = ("tidegate", "check")

CHECK_BYTES_MAX: Final = 4_096
ANSWER_BYTES_MAX: Final = 64 * 1024
"""An edge fetches a longer list of revocations at the join port, so that it does not delay the acknowledgements."""

_ANSWER_START: Final = b'{"checked":'


@dataclass(frozen=True, slots=True, kw_only=True)
class Check:
    """What an edge knows. The fields are those of the request `check` at the join port."""

    token: str
    """A random token, which the answer repeats."""
    step: int = 0
    """The newest step of a CA rotation."""
    version: str | None = None
    """The newest signed version of the site list."""
    seen: int | None = None
    """The mark of the revocations. An edge that needs no revocations sends none."""

    def encode(self) -> bytes:
        """Return the JSON payload."""
        return to_json({"token": self.token, "step": self.step, "version": self.version, "seen": self.seen})

    @classmethod
    def decode(cls, payload: bytes) -> Self:
        """Read a payload.

        Raises:
            UplinkMessageError: it is not a check.
        """
        if len(payload) > CHECK_BYTES_MAX:
            raise UplinkMessageError(f"check: {len(payload)} bytes; the limit is {CHECK_BYTES_MAX}")
        fields = from_json(payload, "check")
        if not (token := get(fields, "token", str)).isalnum():
            raise UplinkMessageError("check: a token has only letters and digits")
        return cls(
            token=token,
            step=get(fields, "step", int, 0),
            version=get_optional(fields, "version", str),
            seen=get_optional(fields, "seen", int),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckAnswer:
    """A bridge's answer to a `Check`."""

    token: str
    use_join_port: bool = False
    """The edge has to repeat the check at the join port, for example because its certificate is due for renewal."""
    again_s: int = 0
    """The time until the next check."""
    version: str | None = None
    """The signed version of the site list, if it differs from the edge's."""
    seen: int | None = None
    """The mark of `revoked`, if it differs from the edge's."""
    revoked: dict[str, int] = field(default_factory=dict)

    def encode(self) -> bytes:
        """Return the JSON payload, without the fields that have their default."""
        fields: dict[str, Any] = {"use_join_port": self.use_join_port, "again_s": self.again_s, "version": self.version}
        news = {} if self.seen is None else {"seen": self.seen, "revoked": self.revoked}
        return to_json({"checked": self.token, **{name: value for name, value in fields.items() if value}, **news})

    @classmethod
    def decode(cls, payload: bytes) -> Self | None:
        """Read a payload, or return None if it is another message of that topic.

        Raises:
            UplinkMessageError: it can't be read.
        """
        if not payload.startswith(_ANSWER_START):
            return None
        fields = from_json(payload, "check answer")
        revoked = get(fields, "revoked", dict, {})
        return cls(
            token=get(fields, "checked", str),
            use_join_port=get(fields, "use_join_port", bool, False),
            again_s=get(fields, "again_s", int, 0),
            version=get_optional(fields, "version", str),
            seen=get_optional(fields, "seen", int),
            revoked={name: get(revoked, name, int) for name in revoked},
        )


NOTIFICATION: Final = CheckAnswer(token="").encode()
"""An answer to no check, which prompts the edge to check again."""
