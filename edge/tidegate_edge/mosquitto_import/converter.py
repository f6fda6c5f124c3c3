"""Converts a mosquitto.conf into the settings of an edge, and reports every difference."""

import os
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from tidegate_edge.mosquitto_import.bridges import convert_bridges
from tidegate_edge.mosquitto_import.conf_file import Version, read_lines
from tidegate_edge.mosquitto_import.directives import report_unhandled, version_of
from tidegate_edge.mosquitto_import.limits import convert_limits
from tidegate_edge.mosquitto_import.listeners import Table, convert_listener
from tidegate_edge.mosquitto_import.report import Finding, Report
from tidegate_edge.mosquitto_import.structure import find_listeners
from tidegate_edge.mosquitto_import.validation import validate
from tidegate_runtime.toml_text import settings_lines

_HEAD: Final = """\
# Add these three, here or as options:
# id = "site-1"
# uplink = "mqtts://HOST:8883"
# data_dir = "/var/lib/tidegate/edge"
"""
_RULES: Final = (
    *("own_rules", "password_file", "acl_file", "allow_anonymous"),
    *("use_username_as_clientid", "use_identity_as_username"),
)


class Converted(NamedTuple):
    """A file for `tidegate edge --config`, and the report on it."""

    toml: str
    findings: tuple[Finding, ...]

    @property
    def errors(self) -> list[Finding]:
        """The findings because of which the edge can't take mosquitto's place yet."""
        return [finding for finding in self.findings if finding.severity == "error"]


def convert(path: Path, *, version: Version | None = None, ignored: Collection[str] = ()) -> Converted:
    """Convert a mosquitto.conf, with the files of its `include_dir`.

    Args:
        path: The main file.
        version: The mosquitto that ran it. By default 2.0, unless the configuration needs 2.1.
        ignored: Directives whose lines are treated as absent.

    Raises:
        ConfigError: a configuration file can't be read, or mosquitto would not start with it either.
    """
    report = Report()
    lines = read_lines(path, report)
    version = version or version_of(lines)
    for line in lines:
        if line.name in ignored:
            report.add("warning", line, "not carried over, because of --ignore")
    lines = [line for line in lines if line.name not in ignored]

    listeners = find_listeners(lines, version, report)
    tables = [table for listener in listeners for table in convert_listener(listener, version, report)]
    settings, further = _arrange(tables)
    if any("password_file" in table or "acl_file" in table for table in tables):
        settings["access_dialect"] = f"mosquitto-{version}"
    if any(map(_needs_unchecked_usernames, tables)):
        settings["trust_usernames"] = True
        report.add("warning", "", "as in mosquitto, any client can claim any user name where there is no password_file")
    settings |= convert_limits(lines, listeners, version, report) | convert_bridges(lines, report)
    for line in lines:
        if not line.is_handled:
            report_unhandled(line, report)
    validate({**settings, "listeners": further}, tables, version, report)
    toml = (
        _HEAD
        + "\n"
        + settings_lines(settings)
        + "".join(f"\n[[listeners]]\n{settings_lines(table)}" for table in further)
    )
    return Converted(toml, report.findings)


def _arrange(tables: Sequence[Table]) -> tuple[dict[str, Any], list[Table]]:
    """Make the first plain listener the edge's `listen`, and its rules the edge's; returns those and the others.

    An edge always has a `listen`. Where mosquitto had no plain listener, it is a free port without any account.
    """
    first = next((table for table in tables if "tls" not in table and "protocol" not in table), None)
    if first is None:
        return {"listen": "127.0.0.1:0", "password_file": os.devnull}, list(tables)
    further = [table for table in tables if table is not first]
    for place, table in enumerate(further):
        if all(table.get(name) == first.get(name) for name in _RULES):
            further[place] = {name: value for name, value in table.items() if name not in _RULES}
    return {name: value for name, value in first.items() if name != "own_rules"}, further


def _needs_unchecked_usernames(table: Table) -> bool:
    is_named_by_certificate = "require_certificate" in table and "use_identity_as_username" not in table
    uses_names = "acl_file" in table or "use_username_as_clientid" in table
    return uses_names and "password_file" not in table and not is_named_by_certificate
