"""Exports tables as JSONL or CSV files, and builds shell commands that show a selection."""

import json
import os
import shlex
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePath

from tidegate_admin.observe.state.feed import TailFrom
from tidegate_runtime.csv_tables import csv_text
from tidegate_values.event import Event
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.event import EDGES_STREAM, LOSS_STREAM

# Tables as files: JSONL or CSV, by the name's ending.


type Scalar = str | int | float | bool | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Export:
    """Holds a table for export: all columns of the rows that match the filter, with unrounded values."""

    name: str
    """What the file is about, for its proposed name: `edges`, `tail-events`."""
    columns: Sequence[str]
    rows: Iterable[Sequence[Scalar]]


def export_text(export: Export, name: str) -> tuple[str, int]:
    """Format the table according to the file name's suffix, and return the text and its number of rows.

    Raises:
        ConfigError: the ending is neither .jsonl nor .csv.
    """
    rows = list(export.rows)
    match PurePath(name).suffix:
        case ".csv":
            return csv_text([export.columns, *rows], line_end="\r\n"), len(rows)
        case ".jsonl":
            return "".join(json.dumps(dict(zip(export.columns, row, strict=True))) + "\n" for row in rows), len(rows)
        case _:
            raise ConfigError(f"The file name {PurePath(name).name!r} must end in .jsonl or .csv.")


def write_export(export: Export, name: str) -> str:
    """Write a new file; says what was written.

    Raises:
        ConfigError: the ending is neither .jsonl nor .csv, or the file exists.
        OSError: it could not be written.
    """
    path = Path(name).expanduser()
    text, count = export_text(export, name)
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644)
    except FileExistsError as error:
        raise ConfigError(f"{path} already exists. Choose another name.") from error
    with open(descriptor, "w", encoding="utf-8", newline="") as file:  # noqa: PTH123 # of a descriptor
        file.write(text)
    return f"{rows_in_words(count)} written to {path}"


def rows_in_words(count: int) -> str:
    """`1 row`, `12 rows`."""
    return f"{count:,} {'row' if count == 1 else 'rows'}"


# Shell commands that show the selection outside the monitor.


def quoted(word: str) -> str:
    """Quote a word for a POSIX shell. Unprintable characters are escaped (`$'...'`), so that pasting it is harmless."""
    if word.isprintable():
        return shlex.quote(word)
    spelled = "".join(
        "\\'" if byte == 0x27 else "\\\\" if byte == 0x5C else chr(byte) if 0x20 <= byte < 0x7F else f"\\x{byte:02x}"
        for byte in word.encode("utf-8", "surrogateescape")
    )
    return f"$'{spelled}'"


def _line(*words: str) -> str:
    return " ".join(quoted(word) for word in words)


def edge_command(core: str, edge: str) -> str:
    """Return a command that prints the edge's last report."""
    read = _line("kcat", "-b", core, "-C", "-t", EDGES_STREAM, "-o", "beginning", "-e", "-q", "-f", r"%k\t%s\n")
    return f"{read} | grep -F -- {quoted(edge)} | tail -n 1"


def edge_list_command(core: str) -> str:
    """Return a command that prints the reports of all edges."""
    return _line("kcat", "-b", core, "-C", "-t", EDGES_STREAM, "-o", "beginning", "-e", "-q", "-f", r"%k\t%s\n")


def device_command(core: str, stream: str, edge: str, device: str) -> str:
    """Return a command that follows a device's events."""
    read = _line("tidegate", "tail", stream, "--core", core, "--json")
    requested = ("--arg", "edge", edge, "--arg", "device", device, "select(.edge == $edge and .device == $device)")
    return f"{read} | {_line('jq', '-c', *requested)}"


def mapping_command(core: str, stream: str, topic: str) -> str:
    """Return a command that shows how a topic's latest events are read."""
    return _line("tidegate", "mapping", "try", "--topic", topic, "--stream", stream, "--core", core)


def stream_command(core: str, stream: str) -> str:
    """Return a command that follows a stream."""
    return _line("tidegate", "tail", stream, "--core", core)


def tail_command(core: str, stream: str, start: TailFrom) -> str:
    """Return a command that prints a stream from where the tail began."""
    return _line("tidegate", "tail", stream, "--core", core, "--from", start.value)


def event_command(core: str, event: Event) -> str:
    """Return a command that prints this event's key, headers and payload."""
    where = ("-t", event.stream, "-p", str(event.partition), "-o", str(event.offset), "-c", "1")
    return _line("kcat", "-b", core, "-C", *where, "-f", r"%T %k %h\n%s\n")


def losses_command(core: str) -> str:
    """Return a command that prints the loss records."""
    return _line("kcat", "-b", core, "-C", "-t", LOSS_STREAM, "-o", "beginning", "-e", "-q", "-f", r"%k\t%s\n")


def partition_command(core: str, stream: str, partition: int) -> str:
    """Return a command that prints the last ten records of a partition."""
    where = ("-t", stream, "-p", str(partition), "-o", "-10", "-e")
    return _line("kcat", "-b", core, "-C", *where, "-f", r"%o %T %k %s\n")


def group_command(core: str, group: str) -> str:
    """Return a command of Kafka's own tool that prints a group's members, offsets and lag."""
    return _line("kafka-consumer-groups.sh", "--bootstrap-server", core, "--describe", "--group", group)


def cluster_command(address: str) -> str:
    """Return a command that prints the nodes, streams and leaders as this node reports them."""
    return _line("kcat", "-b", address, "-L")
