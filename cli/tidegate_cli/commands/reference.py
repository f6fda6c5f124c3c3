"""The reference pages, made from what they are about: `make docs`.

configuration.md    every setting of every part, from the settings models
cli.md              a line for every command
metrics.md          its tables of the parts' metrics
"""

from __future__ import annotations

import importlib
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import typer
import typer.main

from tidegate_cli.commands import make_app
from tidegate_cli.commands.component_command import settings_model
from tidegate_cli.commands.component_spec import Part
from tidegate_cli.commands.components import PARTS
from tidegate_cli.configuration.facts import SettingFacts, setting_facts
from tidegate_cli.configuration.shapes import nested_model
from tidegate_runtime.observability.metric import Metric

_CONFIGURATION = """\
# Configuration

<!-- Made by `make docs` from the settings models; do not edit. -->

Every part takes its settings from four places; the first that has a value wins:

1. the option on the command line, `--linger-ms 20`;
2. the environment variable, `TIDEGATE_EDGE_LINGER_MS=20` (an empty one counts as unset);
3. the TOML file that `--config` or `TIDEGATE_EDGE_CONFIG` names, `linger_ms = 20`; one file a part;
4. the default.

At an edge, [wanted settings](../how-to/desired-configuration.md) win over all four.

Outside the file a list is comma-separated text, or its option several times. Names end in their unit, then `_min` or
`_max`; a name that a setting had in an earlier version still works.

`tidegate init PART` writes a file with every setting commented out,
`tidegate config explain PART` shows each value and where it comes from, `tidegate doctor PART` looks whether they will
do on this machine. A wrong value, an unknown key or a missing one ends the part at once with exit code 2 and one line
for each mistake, with the file's line.
"""

_COMMANDS = """\
# The command line

<!-- Made by `make docs` from the commands' help; do not edit. -->

`tidegate COMMAND --help` has examples and every option; those of the parts are [their settings](configuration.md).

Data goes to stdout, talk and progress to stderr. Progress is drawn on a terminal, and is a plain line every few seconds
elsewhere; colours only where a terminal shows them and `NO_COLOR` is not set. `--json` prints what is read as JSON,
`--debug` the traceback of an error. `tidegate completion bash|zsh|fish` prints the script for completion.

| exit code | means |
|---|---|
| 0 | ok; `doctor`: all is well, or only warnings |
| 1 | a bug of ours, or output that could not be written |
| 2 | usage: a wrong option or setting, a missing package |
| 3 | what is needed does not answer |
| 4 | it answers, and refuses; `doctor`: or this machine does |
| 5 | data is lost, doubled, out of order or damaged |
| 130 | interrupted |
"""

_SHORTER = (
    (r" of at least (\S+) and of at most ", r" \1 to "),
    (" of at least ", " ≥"),
    (" of at most ", " ≤"),
    (r"^(an?|one of) |, each text$", ""),
)
"""From the words of an error message to those of a table."""


def configuration_page() -> str:
    """docs/reference/configuration.md."""
    return "\n".join([_CONFIGURATION, *(_part_section(part) for part in PARTS)])


def _part_section(part: Part) -> str:
    model = settings_model(part)
    lines = [f"## tidegate {' '.join(part.words)}", "", part.summary, "", *_table_head()]
    tables = []
    for fact in setting_facts(model, None, part=part.name):
        lines.append(_row(fact))
        inner = nested_model(model.model_fields[fact.name])
        if inner is not None:
            tables += ["", f"Each `[[{fact.name}]]` of `tidegate {part.name}`:", "", *_table_head()]
            tables += [_row(one) for one in setting_facts(inner, None, part=part.name)]
    return "\n".join([*lines, *tables]) + "\n"


def _table_head() -> list[str]:
    return ["| setting | default | may be | |", "|---|---|---|---|"]


def _row(fact: SettingFacts) -> str:
    default = "**required**" if fact.missing else "unset" if fact.default is None else f"`{json.dumps(fact.default)}`"
    allowed = fact.allowed
    for words, shorter in _SHORTER:
        allowed = re.sub(words, shorter, allowed)
    only = " Only in a file." if fact.only_in_file else ""
    cells = (f"`{fact.name}`", default, allowed, fact.description + only)
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"


def commands_page() -> str:
    """docs/reference/cli.md."""
    rows = [
        f"| `{' '.join(words)}` | {command.get_short_help_str(200)} |" for words, command in commands() if words[1:]
    ]
    return "\n".join([_COMMANDS, "| command | does |", "|---|---|", *rows, ""])


def commands() -> Iterator[tuple[tuple[str, ...], Any]]:
    """Each command, with the words that call it."""
    yield from _with_inner(typer.main.get_command(make_app(completed={part.name for part in PARTS})), ("tidegate",))


def _with_inner(command: Any, words: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], Any]]:
    yield words, command
    for name, inner in getattr(command, "commands", {}).items():
        yield from _with_inner(inner, (*words, name))


def metrics_page(page: str) -> str:
    """docs/reference/metrics.md, with the rows of each part made anew."""
    for part, package in {"edge": "edge", "bridge": "bridge", "core": "core", "sink": "sinks"}.items():
        before, after = re.split(rf"(?:^\| `tidegate_{part}_.*\n)+", page, flags=re.MULTILINE)
        metrics = importlib.import_module(f"tidegate_{package}.metrics").METRICS
        page = before + "".join(map(_metric_row, metrics)) + after
    return page


def _metric_row(metric: Metric) -> str:
    unit = re.search(r"_(seconds|bytes)(_max|_total)?$", metric.name)
    cells = (f"`{metric.name}`", metric.kind.value, ", ".join(metric.labels), unit[1] if unit else "", metric.help)
    return f"| {' | '.join(cells)} |\n"


def write_pages(directory: Path) -> None:
    """Bring the pages in `directory` up to date."""
    metrics = directory / "metrics.md"
    if metrics.exists():
        metrics.write_text(metrics_page(metrics.read_text(encoding="utf-8")), encoding="utf-8")
    (directory / "configuration.md").write_text(configuration_page(), encoding="utf-8")
    (directory / "cli.md").write_text(commands_page(), encoding="utf-8")
