"""Remembers which values of a Compose file or a chart the setup has applied.

A value is applied when it changes. So what an operator has changed with a command outlasts the next start.
"""

import hashlib
import json
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tidegate_runtime.files import replace_file
from tidegate_runtime.kafka_client.client_files import ClientProperties, read_bytes


@dataclass(frozen=True, slots=True)
class Applied:
    """The file setup.json, which has a digest for each value of each step."""

    file: Path

    def changes(self, step: str, values: Mapping[str, str]) -> dict[str, str]:
        """Return the values that are new or have changed. One that is no longer declared is empty."""
        before = self._read().get(step, {})
        changed = {name: value for name, value in values.items() if before.get(name) != _digest(name, value)}
        return dict.fromkeys(before.keys() - values.keys(), "") | changed

    def has(self, step: str) -> bool:
        """Whether the step has ever been completed."""
        return step in self._read()

    def save(self, step: str, values: Mapping[str, str]) -> None:
        """Record that the step has been completed with these values."""
        before, digests = self._read(), {name: _digest(name, value) for name, value in values.items()}
        if before.get(step) != digests:
            replace_file(self.file, json.dumps(before | {step: digests}).encode(), mode=0o600)

    def _read(self) -> dict[str, dict[str, str]]:
        with suppress(FileNotFoundError, ValueError, TypeError, AttributeError):
            return {step: dict(digests) for step, digests in json.loads(self.file.read_bytes()).items()}
        return {}


def _digest(name: str, value: str) -> str:
    """If the value names a file, such as a mounted secret, then its content counts too."""
    files = [Path(value)] if value.startswith("/") and os.path.isfile(value) else []  # noqa: PTH113 # Path's can raise
    if files and name.endswith("client_properties"):
        properties = ClientProperties.read(files[0])
        files += (file for one in properties.file_names() for file in properties.files(one))
    return hashlib.sha256(b"\0".join([os.fsencode(value), *map(read_bytes, files)])).hexdigest()
