"""Reads and writes the file in which a core node or a bridge remembers its cluster, apart from the cluster's data.

Without it, a server with an empty data disk would look like a new server.
"""

import json
import os
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final, Self

import structlog

from tidegate_runtime.files import replace_file

CLUSTER_FILE_NAME: Final = "cluster.json"

_log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class RememberedCluster:
    """The content of a cluster file."""

    cluster_id: str
    """It is empty if the file is damaged, or if the cluster has no id."""
    topic_ids: tuple[str, ...] = ()
    """The ids of some of the gateway's own topics. A wiped Apache Kafka is often given its old cluster id again."""
    refusal: str = ""
    """Why the bridge last refused the cluster that it found, for `tidegate status` and `tidegate doctor`."""

    @classmethod
    def read(cls, file: Path | None) -> Self | None:
        """Return None if no cluster is remembered. Raises `OSError` if the file exists and can't be read."""
        try:
            fields = json.loads(file.read_bytes()) if file else None
            return fields and cls(
                str(fields["cluster_id"]), tuple(map(str, fields.get("topic_ids", ()))), str(fields.get("refusal", ""))
            )
        except FileNotFoundError, NotADirectoryError:
            return None
        except ValueError, KeyError, TypeError, RecursionError:
            return cls("")

    def write(self, file: Path) -> None:
        """Replace the file durably. Raises `OSError`."""
        file.parent.mkdir(parents=True, exist_ok=True)
        replace_file(file, json.dumps(asdict(self)).encode() + b"\n", mode=0o644)

    def keep(self, file: Path) -> None:
        """Write the file unless it has this content. A failure is only logged, because the service still works."""
        with suppress(OSError):
            if self.read(file) == self:
                return
        try:
            self.write(file)
        except OSError as error:
            hint = "set cluster_file to a writable path, or the loss of the cluster's data may go unnoticed"
            _log.warning("cluster_not_remembered", file=str(file), reason=error.strerror, hint=hint)


def in_state_directory(name: str) -> Path | None:
    """Return the cluster file in the state directory with this name, if systemd has given the service one."""
    folders = map(Path, os.environ.get("STATE_DIRECTORY", "").split(":"))
    return next((folder / CLUSTER_FILE_NAME for folder in folders if folder.name == name), None)
