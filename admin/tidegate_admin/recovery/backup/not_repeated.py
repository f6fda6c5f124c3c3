"""Names the changes that a restore does not repeat because they delete or skip data, each with its command."""

import shlex
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from tidegate_admin.units import utc
from tidegate_runtime.files import replace_file
from tidegate_runtime.hints import as_root
lazy from tidegate_core.cluster.metadata.image import MetadataImage
lazy from tidegate_core.cluster.metadata.restored import settings_keeping_data

NAME: Final = "not-repeated.log"
"""The commands that were run on this server and leave no state that a restore could return. It is in /etc/tidegate."""
_LINES_MAX: Final = 200
_STORED_START: Final = "`sudo "
"""How each line of the file starts, on any platform. The machine that restores the backup words the command."""


def note_command(etc: Path, words: Sequence[str]) -> None:
    """Remember a command that has succeeded. Raises `OSError`."""
    file, moment = etc / NAME, utc(time.time_ns() // 1_000_000, "%Y-%m-%d %H:%M:%S UTC")
    line = f"{_STORED_START}tidegate {' '.join(shlex.join(words).splitlines())}`, which was run at {moment}"
    lines = [*(file.read_bytes().splitlines() if file.exists() else ()), line.encode(errors="replace")]
    replace_file(file, b"\n".join(lines[-_LINES_MAX:]) + b"\n", mode=0o600)


def commands_between(earlier: bytes, later: bytes) -> list[str]:
    """Return the commands that only the later version of the file has."""
    known = set(earlier.splitlines())
    lines = (line.decode(errors="replace") for line in later.splitlines() if line not in known)
    return [line.replace(_STORED_START, "`" + as_root(""), 1) for line in lines]


def stream_changes(image: MetadataImage, later: MetadataImage, defaults: dict[str, str]) -> Iterator[str]:
    """Describe what a node that has `image` does not take over from `later`."""
    for name, topic in sorted(image.topics.items()):
        wanted = later.topics.get(name)
        if later.is_deleted(topic.topic_id):
            yield f"the deletion of stream {name}; to repeat it, run `{as_root('tidegate stream delete')} {name}`"
        elif wanted is not None and wanted.topic_id == topic.topic_id:
            safe, new = settings_keeping_data(topic.settings, wanted.settings, defaults), wanted.settings
            if keys := sorted(key for key in {*safe, *new} if safe.get(key) != new.get(key)):
                options = " ".join(f"--set {key}={new[key]}" if key in new else f"--unset {key}" for key in keys)
                command = as_root(f"tidegate stream alter {name} {options}")
                yield f"the change of stream {name}'s retention; to repeat it, run `{command}`"
            if topic.replicas != (moved := wanted.replicas[: topic.partition_count]):
                places = " ".join(f"{index}={','.join(map(str, nodes))}" for index, nodes in enumerate(moved))
                if {node for nodes in moved for node in nodes} <= image.nodes.keys():
                    command = as_root(f"tidegate stream move {name} {places}")
                    yield f"the move of stream {name}; to repeat it, run `{command}`"
