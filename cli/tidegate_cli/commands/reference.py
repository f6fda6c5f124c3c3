"""Generates the reference pages from the code, for `make docs`.

`configuration.md` comes from the settings models, `cli.md` from the commands' summaries, and the tables of `metrics.md`
from each component's metrics.
"""

import importlib
import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import typer
import typer.main

from tidegate_admin.components import COMPONENTS, Component
from tidegate_admin.settings.facts import SettingFacts, setting_facts
from tidegate_admin.settings.models import settings_model
from tidegate_admin.settings.shapes import nested_model
from tidegate_cli.commands import make_app
from tidegate_runtime.observability.metric import Metric

_CONFIGURATION = """\
# Configuration

<!-- Made by `make docs` from the settings models; do not edit. -->

This page lists every setting of every component. A component takes each setting from the first of these that has it:

1. a command-line option, such as `--linger-ms 20`;
2. an environment variable, such as `TIDEGATE_EDGE_LINGER_MS=20` (an empty variable counts as unset);
3. the component's TOML file, given by `--config` or `TIDEGATE_EDGE_CONFIG`, such as `linger_ms = 20`;
4. the default.

On an edge, the [desired configuration](../sites/configure.md) overrides all four.

In an option or a variable, separate the items of a list with commas. You can also repeat the option. A setting's name
ends in its unit, followed by `_min` or `_max` if it is a limit.

## Durations and sizes

Every duration and size takes a unit, in options, variables and files. In a TOML file, it needs quotes:

    keepalive_s = "2m"
    backlog_bytes_max = "2GiB"
    uplink_bytes_per_s_max = "50kB/s"

| kind | units | examples |
|---|---|---|
| duration | `ms`, `s`, `m` or `min`, `h`, `d`, `w`, and `y` for 365 days | `90s`, `1.5h`, `1d12h` |
| size | `B`; `kB`, `MB`, `GB` and `TB` (powers of 1,000); `KiB` or `K`, `MiB` or `M`, and so on (of 1,024) | `2GiB` |
| rate | a size, which `/s` or `/day` may follow, as in the setting's name | `50kB/s`, `2GB/day` |

A bare number has the unit in the setting's name, and so do the defaults and limits below. There is no unit for months:
write `180d`. A setting in days refuses `6m`, and a rate refuses `kb/s`, because they might mean months and bits.

## Check your settings

Three commands help with settings:

- `tidegate init COMPONENT` writes a file that lists every setting.
- `tidegate config explain COMPONENT` shows each value and where it comes from.
- `tidegate doctor COMPONENT` checks that the settings will work on this machine.

If a value is invalid, a key is unknown or a required setting is missing, the component exits immediately with code 2.
It prints one line for each mistake, with the line number in the file.
"""

_COMMANDS = """\
# The command line

<!-- Made by `make docs` from the commands' help; do not edit. -->

This page lists every `tidegate` command. Run `tidegate COMMAND -h` for its examples and options. The options of a
component, such as `tidegate edge`, are [its settings](configuration.md).

    sudo tidegate status    # what needs attention
    tidegate site add -h    # examples and options

A duration takes [a unit](configuration.md#durations-and-sizes), as in `--wait 10m`, and a bare number is seconds.
`--expires 30d` gives the lifetime of any token, certificate or command. Lifetimes and retentions always need a unit.

Data goes to stdout. Messages and progress go to stderr. Progress is a bar on a terminal, and a plain line every few
seconds elsewhere. Colour is used only on a terminal, and only if `NO_COLOR` is not set. Use `--json` to print data as
JSON, and `--debug` to see the traceback of an error.

| exit code | meaning |
|---|---|
| 0 | Success. For `doctor`: no check failed, although there may be warnings. |
| 1 | A bug in Tidegate, a failed disk, or output that could not be written. |
| 2 | An option or setting is invalid, or a package is missing. |
| 3 | A service does not answer, a command is pending, or `status --check` or `cluster health` found a problem. |
| 4 | The service refused the request. For `doctor`, also a problem on this machine, such as a port in use. |
| 5 | Data is lost, duplicated, out of order or damaged. |
| 130 | The command was interrupted. |
"""

_SHORTER = (
    (r" of at least (\S+) and of at most ", r" \1 to "),
    (" of at least ", " ≥"),
    (" of at most ", " ≤"),
    (r"^(an?|one of) |, each text$", ""),
    (r"\^\S+\$", r"`\g<0>`"),  # Markdown would interpret a regular expression
)
"""Patterns that shorten the description of allowed values from an error message to a table cell."""


def configuration_page() -> str:
    """Return the text of docs/reference/configuration.md."""
    return "\n".join([_CONFIGURATION, *(_component_section(component) for component in COMPONENTS)])


def _component_section(component: Component) -> str:
    model = settings_model(component)
    lines = [f"## tidegate {' '.join(component.words)}", "", component.summary, "", *_table_head()]
    tables = []
    for fact in setting_facts(model, None, component=component.name):
        lines.append(_row(fact))
        inner = nested_model(model.model_fields[fact.name])
        if inner is not None:
            tables += ["", f"Each `[[{fact.name}]]` of `tidegate {component.name}`:", "", *_table_head()]
            tables += [_row(one) for one in setting_facts(inner, None, component=component.name)]
    return "\n".join([*lines, *tables]) + "\n"


def _table_head() -> list[str]:
    return ["| setting | default | allowed values | description |", "|---|---|---|---|"]


def _row(fact: SettingFacts) -> str:
    default = "**required**" if fact.missing else "unset" if fact.default is None else f"`{json.dumps(fact.default)}`"
    allowed = fact.allowed
    for words, shorter in _SHORTER:
        allowed = re.sub(words, shorter, allowed)
    only = " Only in a file." if fact.only_in_file else ""
    cells = (f"`{fact.name}`", default, allowed, fact.description + only)
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"


def commands_page() -> str:
    """Return the text of docs/reference/cli.md."""
    rows = [
        f"| `{' '.join(words)}` | {command.get_short_help_str(200)} |" for words, command in commands() if words[1:]
    ]
    return "\n".join([_COMMANDS, "| command | description |", "|---|---|", *rows, ""])


def commands() -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yield each command with the words that call it."""
    yield from _with_inner(
        typer.main.get_command(make_app(completed={component.name for component in COMPONENTS})), ("tidegate",)
    )


def _with_inner(command: Any, words: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], Any]]:
    yield words, command
    for name, inner in getattr(command, "commands", {}).items():
        yield from _with_inner(inner, (*words, name))


def metrics_page(page: str) -> str:
    """Return the text of docs/reference/metrics.md with each component's rows regenerated."""
    for component in ("edge", "bridge", "core", "sink", "alarms"):
        package = "sinks" if component == "sink" else component
        before, after = re.split(rf"(?:^\| `tidegate_{component}_.*\n)+", page, flags=re.MULTILINE)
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


if __name__ == "__main__":
    write_pages(Path(sys.argv[1]))
