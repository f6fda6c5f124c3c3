"""Defines the file in which an edge keeps its desired configuration."""

import zlib
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from pathlib import Path
from typing import Final, Self

from tidegate_edge.trial.rules import Expected
from tidegate_wire.uplink.desired_config import Document, as_text, check_device_name
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, get_optional, to_json

FORMAT: Final = 1
FILE_BYTES_MAX: Final = 4 * 1024 * 1024
REASON_LENGTH_MAX: Final = 500
"""The longest reason. It is short because it is part of every status report."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Stored:
    """The configuration state that is kept on disk."""

    kept: Document = field(default_factory=Document)
    device_versions: Mapping[str, int] = field(default_factory=dict)
    """The version that last changed each device's settings. That change may have removed them."""
    command: str = ""
    """The id of the last command that was not kept."""
    attempts: int = 0
    refusal: str = ""
    refusal_code: str = ""
    expected: Expected | None = None
    """What the trial of `command` demands. After a power cut, the edge could no longer find that out."""

    def keeping(self, document: Document) -> Stored:
        """Return the state after a document has passed its trial."""
        old, new = self.kept.devices, document.devices
        versions = {
            name: self.device_versions[name] if as_text(old.get(name)) == as_text(new.get(name)) else document.version
            for name in (*old, *new)
        }
        kept = replace(document, may_stop_readings=None, is_tested=False, notes=())
        return Stored(kept=kept, device_versions=versions)

    def device_payload(self, device: str) -> bytes:
        """Return the retained payload for a device. An empty payload removes the retained message."""
        if device not in self.kept.devices:
            return b""
        return to_json({"version": self.device_versions[device], "settings": self.kept.devices[device]})

    def encode(self) -> bytes:
        """Encode the file. It has a checksum, because a number with a flipped bit would still be valid JSON."""
        state = {one.name: getattr(self, one.name) for one in fields(self)} | {"kept": self.kept.to_fields()}
        state["expected"] = self.expected and asdict(self.expected)
        return to_json({"format": FORMAT, "crc32": zlib.crc32(to_json(state)), "state": state})

    @classmethod
    def decode(cls, content: bytes) -> Self:
        """Read the file.

        Raises:
            UplinkMessageError: it is damaged, or of a later version.
        """
        whole = from_json(content, "it is damaged")
        if get(whole, "format", int) != FORMAT:
            raise UplinkMessageError("another version of Tidegate wrote it")
        state = get(whole, "state", dict)
        if get(whole, "crc32", int) != zlib.crc32(to_json(state)):
            raise UplinkMessageError("it is damaged, or was edited")
        kept, versions = get(state, "kept", dict), get(state, "device_versions", dict)
        document = Document.from_fields(kept)
        for name in (*versions, *document.devices):
            check_device_name(name)
            get(versions, name, int)
        expected = get_optional(state, "expected", dict) or {}
        known = {one.name: expected[one.name] for one in fields(Expected) if one.name in expected}
        return cls(
            kept=document,
            device_versions=versions,
            command=get(state, "command", str),
            attempts=get(state, "attempts", int),
            refusal=get(state, "refusal", str)[:REASON_LENGTH_MAX],
            refusal_code=get(state, "refusal_code", str, ""),
            expected=Expected(**known) if known else None,
        )

    @classmethod
    def read(cls, path: Path) -> Self:
        """Read the file; without one, nothing is stored.

        Raises:
            UplinkMessageError: it is damaged, or of a later version.
            OSError: it can't be read.
        """
        if not path.exists():
            return cls()
        if not path.is_file() or path.stat().st_size > FILE_BYTES_MAX:
            raise UplinkMessageError(f"it is not a regular file of at most {FILE_BYTES_MAX} bytes")
        return cls.decode(path.read_bytes())
