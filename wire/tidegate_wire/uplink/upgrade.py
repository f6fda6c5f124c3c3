"""Defines the commands that upgrade and restart an edge, and an upgrade's part of the status report. No I/O.

An edge answers an upgrade request at once. Its status reports then carry the progress and the outcome.
"""

import re
from dataclasses import asdict, dataclass
from enum import StrEnum
from typing import Any, Final, Self

from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, to_json

UPGRADE_HANDLER: Final = "upgrade"
RESTART_HANDLER: Final = "restart"
"""The `topic` of each command."""

VERSION: Final = re.compile(r"[0-9][0-9a-z.+]{0,63}")
REASON_LENGTH_MAX: Final = 600
NOT_SET_UP: Final = "it was not set up with the package tidegate-edge and an apt repository; upgrade it at the site"
METERED: Final = "its link is metered; add --metered to upgrade it"

_PREFIX: Final = re.compile(r"^(tidegate(-[a-z]+)?([ _:-]|==?))?v?")
_SUFFIX: Final = re.compile(r"(-\d+(\+deb\d+)?(_[a-z0-9]+\.deb)?|\+deb\d+|-py3-none-any\.whl|\.tar\.gz)$")
_STAGES: Final = {"dev": -4, "a": -3, "b": -2, "rc": -1, "post": 1}
_ORDERED: Final = re.compile(r"(\d{1,20}(?:\.\d{1,20})*)(?:\.?(dev|a|b|rc|post)(\d{0,20}))?", re.ASCII)


def reported_version(text: str) -> str:
    """Return a version as edges report it, given the spelling of any command, package or file name."""
    bare = _SUFFIX.sub("", _PREFIX.sub("", text.strip().lower()))
    return bare.replace("~dev", ".dev").replace("+post", ".post")


def is_later(one: str, other: str) -> bool:
    """Whether a version comes after another. One that can't be read comes first."""

    def order(version: str) -> tuple[list[int], int, int]:
        if (found := _ORDERED.match(version)) is None:
            return [], 0, 0
        numbers = [int(number) for number in re.sub(r"(\.0+)+$", "", found[1]).split(".")]
        return numbers, _STAGES.get(found[2], 0), int(found[3] or 0)

    return order(one) > order(other)


class UpgradeState(StrEnum):
    """The state of a site's last upgrade. A later version may report others."""

    NOT_SET_UP = "not set up"
    IDLE = "idle"
    DOWNLOADING = "downloading"
    WAITING = "waiting"
    INSTALLING = "installing"
    ON_TRIAL = "on trial"
    ROLLING_BACK = "rolling back"
    UPGRADED = "upgraded"
    ROLLED_BACK = "rolled back"
    FAILED = "failed"
    """Nothing was installed."""
    CANCELLED = "cancelled"


@dataclass(frozen=True, slots=True, kw_only=True)
class UpgradeRequest:
    """Asks a site to run a version, in place of any earlier request. Without a version, it cancels."""

    version: str = ""
    rollout: str = ""
    """Identifies one run of `tidegate site upgrade`."""
    metered: bool = False
    """Whether a site with a metered link may download."""

    def encode(self) -> bytes:
        """Return the JSON payload."""
        return to_json(asdict(self))

    @classmethod
    def decode(cls, payload: bytes) -> Self:
        """Read a payload. Raises `UplinkMessageError` if it is not such a request."""
        given = from_json(payload, "upgrade request")
        if (version := get(given, "version", str)) and not VERSION.fullmatch(version):
            raise UplinkMessageError(f"{version[:80]!r} is not a version, such as 0.3.1")
        return cls(
            version=reported_version(version),
            rollout=get(given, "rollout", str, "")[:64],
            metered=get(given, "metered", bool, False),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class UpgradeReport:
    """The state of a site's last upgrade."""

    state: str
    version: str = ""
    reason: str = ""
    rollout: str = ""

    @property
    def is_running(self) -> bool:
        """Whether the upgrade has begun, and has no outcome yet."""
        return bool(self.version) and not (self.has_failed or self.state in _SETTLED)

    @property
    def has_failed(self) -> bool:
        """Whether the site has given up, and runs its previous version."""
        return self.state in (UpgradeState.ROLLED_BACK, UpgradeState.FAILED)

    def encode(self) -> bytes:
        """Return the answer to a request."""
        return to_json(asdict(self))

    @classmethod
    def from_fields(cls, fields: Any) -> Self:
        """Read a JSON object. Raises `UplinkMessageError` if it is not such a report."""
        lengths = {"state": 32, "version": 64, "reason": 2 * REASON_LENGTH_MAX, "rollout": 64}
        return cls(**{name: get(fields, name, str, "")[:length] for name, length in lengths.items()})


_SETTLED: Final = (UpgradeState.UPGRADED, UpgradeState.CANCELLED)
