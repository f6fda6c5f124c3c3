"""The table of internal streams agrees with the names in the source, and with the manual."""

import re
from pathlib import Path

from tests.support.markdown import manual
from tidegate_wire.internal_streams import FAMILIES, INTERNAL_STREAMS

ROOT = Path(__file__).parents[2]
ROWS = {**INTERNAL_STREAMS, **FAMILIES}
TEXT = manual("development/stream-formats")
NOT_STREAMS = {
    f"tidegate.{name}"
    for name in (
        *("certificates", "damage", "erased", "erases", "group.prefix", "offset.jumps", "restored.ms", "version"),
        *("disk.state", "disk.usage", "retention.waits"),
        *("debug", "json", "sparkplug", "commands.-probe"),
    )
}
"""Settings and other names that look like those of streams."""


def table_rows(text):
    """Yield each stream in the first column of a table, with its row's last column."""
    for first, last in re.findall(r"^\| ([^|]+) \|(?:.*\|)? ([^|]+) \|$", text, re.MULTILINE):
        for stream in re.findall(r"`(tidegate\.[a-z.]+)(?:NAME)?`", first):
            yield stream, last


def is_sdk_module(name):
    path = ROOT / "sdk" / name.replace(".", "/")
    return path.is_dir() or path.with_suffix(".py").exists()


def test_the_table_has_exactly_the_streams_that_the_source_names():
    files = set(ROOT.glob("*/tidegate*/**/*.py")) - {ROOT / "wire/tidegate_wire/internal_streams.py"}
    source = "\n".join(file.read_text(encoding="utf-8") for file in files)
    assert set(re.findall(r'_STREAM: Final = "(tidegate\.[^"]+)"', source)) == INTERNAL_STREAMS.keys()
    others = set(re.findall(r'"(tidegate\.[\w.-]+)\*?"', source)) - ROWS.keys() - NOT_STREAMS
    assert not {name for name in others if not is_sdk_module(name)}


def test_the_manual_has_each_stream_with_its_settings():
    introduction = TEXT.partition("\n## ")[0]
    written = {
        stream: [dict(re.findall(r"`(.+?)=(.+?)`", part)) for part in cell.partition("Tuning:")[::2]]
        for stream, cell in table_rows(introduction)
    }
    assert written == {stream: [row.settings, row.optional_settings] for stream, row in ROWS.items()}


def test_each_needed_setting_says_what_is_at_stake():
    assert [name for name, row in ROWS.items() if bool(row.settings) != bool(row.at_stake)] == []


def test_the_manual_says_what_a_move_copies():
    rows = table_rows(TEXT.partition("| what is copied |")[2])
    written = {stream: cell.startswith("The last record") for stream, cell in rows if not cell.startswith("Nothing")}
    assert written == {stream: row.moved_as.is_table for stream, row in ROWS.items() if row.moved_as}
