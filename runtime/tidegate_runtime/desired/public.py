"""Defines the copies of the sites' state and of the commands that hold no secret. It does no I/O.

The desired state, the progress, the commands and their outcomes hold whole configurations and device accounts, and so
passwords and password hashes. ACLs apply to whole streams. So the monitor and the alarm service may read none of those
streams, and the bridges write what these two need into streams of their own.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Final, NamedTuple, Self

from tidegate_runtime.address import hide_password
from tidegate_runtime.desired.progress import AccountsTrack, SettingsTrack, SiteProgress, Track, VersionTrack
from tidegate_runtime.desired.records import Subject, decode, encode
from tidegate_wire.records import Record
from tidegate_wire.uplink.commands import OUTCOMES_STREAM, Command, Outcome
from tidegate_wire.uplink.diagnostics import without_secrets

PUBLIC_SITES_STREAM: Final = "tidegate.fleet.sites"
"""It has the labels with their keys in `tidegate.desired`, and the progress of the sites that differ by their names."""
COMPLETE_KEY: Final = "/complete"
"""This record follows the first whole copy."""
PUBLIC_COMMANDS_STREAM: Final = "tidegate.fleet.commands"
"""It has the commands of all channels, and their outcomes. A record's key is a `Copied`."""

_TEXT_CHARS_MAX: Final = 1_000
_TRACKS: Final[Mapping[Subject, type[Track]]] = {
    Subject.SETTINGS: SettingsTrack,
    Subject.ACCOUNTS: AccountsTrack,
    Subject.VERSION: VersionTrack,
}


class Copied(NamedTuple):
    """Where the original of a copied command or outcome is."""

    stream: str
    partition: int
    offset: int
    time_ms: int

    def encode(self) -> bytes:
        """The record's key."""
        return " ".join(map(str, self)).encode()

    @classmethod
    def decode(cls, key: str) -> Self:
        """Read a record's key, or raise `ValueError`."""
        stream, partition, offset, time_ms = key.split(" ")
        return cls(stream, int(partition), int(offset), int(time_ms))


def public_progress(value: bytes) -> bytes | None:
    """Return how a site differs from its desired state, or None if it does not. Raises `UplinkMessageError`."""
    tracks = {
        subject.value: _TRACKS[subject](state=one.state, step=one.step, reason=_hidden(one.reason), target=one.target)
        for subject, one in decode(SiteProgress, value).differences()
    }
    return encode(SiteProgress(**tracks)) if tracks else None  # type: ignore[arg-type]  # each has its subject's type


def public_command(stream: str, record: Record) -> bytes:
    """Return a command or an outcome without what is for the edge itself. Raises `UplinkMessageError`."""
    if stream == OUTCOMES_STREAM:
        outcome = Outcome.decode(record.value or b"")
        answer = _shortened(outcome.answer) if outcome.device else b""
        return replace(outcome, answer=answer, reason=_hidden(outcome.reason)).encode()
    command = Command.from_record(stream, record.offset, record.timestamp_ms, record.key, record.value)
    is_shown = command.device or command.retain or command.cancels
    return replace(command, payload=_shortened(command.payload) if is_shown else b"").encode()


def _shortened(payload: bytes) -> bytes:
    return _hidden(payload.decode(errors="replace")).encode()


def _hidden(text: str) -> str:
    return without_secrets("text", hide_password(text), _TEXT_CHARS_MAX)
