"""Reads the CSV files that list sites or devices. A file with a mistake is refused whole, with the line of each one."""

import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from tidegate_admin.fleet.sites.labels import Labels, label_key, label_value, nearest, parse_labels
from tidegate_admin.fleet.sites.topic_cells import FILTER_COLUMNS, is_negated, may_hold_rights, topic_filters
from tidegate_admin.notices import Notice
from tidegate_runtime.csv_tables import Row, read_rows, unmarked
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.device_accounts import Account

MISTAKES_SHOWN_MAX: Final = 20

_SITE_COLUMNS: Final = ("site", "sitename", "siteid", "edge", "edgeid")
_DEVICE_COLUMNS: Final = ("device", "devicename", "deviceid", "name", "username", "user")
_HOST_COLUMNS: Final = ("host", "hosts", "hostname", "hostnames")
_TITLE_ROWS_MAX: Final = 20


class _Table:
    """The rows below the header that has one of each group of column names."""

    def __init__(self, file: Path, columns: Sequence[Sequence[str]], encoding: str) -> None:
        def is_header(row: Row) -> bool:
            return all(row.column_of(*names) is not None for names in columns)

        rows = read_rows(file, is_header=is_header, encoding=encoding)
        headers = list(filter(is_header, rows))
        if not headers:
            names = " and ".join(f"`{names[0]}`" for names in columns)
            noun = "columns" if len(columns) > 1 else "column"
            raise ConfigError(f"{file}: no row names the {noun} {names}")
        # A title such as `Site: all` can look like a header. The real one is the widest, and is near the top.
        near_top = [row for row in headers if row.line <= headers[0].line + _TITLE_ROWS_MAX]
        is_title = len(near_top) > 1 and _width(headers[0]) < _width(near_top[1])
        self.header = near_top[1] if is_title else headers[0]
        self.rows = [row for row in rows if row.line > self.header.line and row.cells != self.header.cells]
        self._file = file
        self._mistakes: list[str] = []

    def cell(self, row: Row, *names: str) -> str | None:
        """Return the row's cell in the named column, or None if the file has no such column."""
        column = self.header.column_of(*names)
        return None if column is None else row.cell(column)

    def other_columns(self, *groups: Sequence[str]) -> dict[int, str]:
        """Return the headings of the columns that are none of these."""
        used = {self.header.column_of(*names) for names in groups}
        return {column: text for column, text in enumerate(self.header.cells) if text and column not in used}

    @contextmanager
    def reading(self, row: Row) -> Iterator[None]:
        """Collect the mistake that the block raises, with the row's line."""
        try:
            yield
        except ConfigError as error:
            self._mistakes.append(f"{self._file}:{row.line}: {error}")

    def check_width(self, row: Row) -> None:
        """Refuse cells to the right of the last heading, because an unquoted separator has shifted them."""
        if _width(row) > _width(self.header):
            raise ConfigError("the row has a cell without a heading; name that column, or quote the cell before it")

    def finish(self, found: int, what: str, hint: str) -> None:
        """Raise `ConfigError` if a row had a mistake, or if nothing was found."""
        if self._mistakes or not found:
            more = len(self._mistakes) - MISTAKES_SHOWN_MAX
            lines = self._mistakes[:MISTAKES_SHOWN_MAX]
            if more > 0:
                lines.append(f"and {more} more rows")
            raise ConfigError("\n".join(lines) or f"{self._file}: names no {what}", hint=hint)


def _width(row: Row) -> int:
    return 1 + max(column for column, text in enumerate(row.cells) if text)


def _items(cell: str | None) -> tuple[str, ...]:
    return tuple(re.findall(r"[^\s,;]+", cell or ""))


@dataclass(frozen=True, slots=True)
class ListedSite:
    """One row of a list of sites."""

    hosts: Sequence[str]
    labels: Labels
    """An empty cell gives an empty value."""


def read_sites(
    file: Path, check: Callable[[str, Sequence[str]], None], *, encoding: str = "UTF-8"
) -> tuple[dict[str, ListedSite], list[Notice]]:
    """Read a list with the column `site`, and optionally `host`. Every other column is a label.

    `check(name, hosts)` raises `ConfigError` for a site that can't be added.

    Raises:
        ConfigError: the file can't be read, or has mistakes.
    """
    site_columns = (*_SITE_COLUMNS, "name")
    table, keys = _Table(file, [site_columns], encoding), dict[str, int]()
    for column, heading in table.other_columns(site_columns, _HOST_COLUMNS, ("labels",)).items():
        if any(map(str.isalnum, heading)):  # `#` heads the row numbers
            with table.reading(table.header):
                if keys.setdefault(key := label_key(heading), column) != column:
                    raise ConfigError(f"two columns stand for the label {key}")
    rows, notices = list(table.rows), []
    while rows and rows[-1].is_total:
        notices.append(Notice("warning", f"{file}:{rows.pop().line}: this row looks like a total, and is skipped"))
    sites: dict[str, ListedSite] = {}
    first: dict[str, tuple[str, int]] = {}
    for row in rows:
        with table.reading(row):
            table.check_width(row)
            name, hosts = table.cell(row, *site_columns) or "", _items(table.cell(row, *_HOST_COLUMNS))
            if not name:
                raise ConfigError("the row has no site name")
            check(name, hosts)
            pairs = filter(str.strip, re.split(r"[,;\n]", table.cell(row, "labels") or ""))
            labels = {key: label_value(row.cell(column)) for key, column in keys.items()} | parse_labels(pairs)
            earlier, line = first.setdefault(name.casefold(), (name, row.line))
            if earlier != name or sites.setdefault(name, ListedSite(hosts, labels)) != ListedSite(hosts, labels):
                raise ConfigError(f"{name} is also in line {line}, with other values")
    table.finish(len(sites), "site", "no site was added")
    return sites, notices


@dataclass(frozen=True, slots=True)
class ListedDevice:
    """One row of a list of devices."""

    password: str
    filters: Mapping[str, tuple[str, ...]]
    """The topic filters of those of the columns `publish`, `subscribe` and `deny` that the file has."""
    site: str = ""

    def applied_to(self, account: Account) -> Account:
        """Return the account with this row's topic filters.

        Raises:
            ConfigError: an empty cell would lift the account's limits, although it may just not be filled in.
        """
        publish, subscribe, deny = (self.filters.get(name, getattr(account, name)) for name in FILTER_COLUMNS)
        if (account.publish + account.subscribe and not publish + subscribe) or (account.deny and not deny):
            raise ConfigError("an empty cell would lift the device's limits; fill it in, or use `tidegate device acl`")
        return replace(account, publish=publish, subscribe=subscribe, deny=deny)


def read_devices(
    file: Path,
    sites: Sequence[str],
    check: Callable[[str, ListedDevice], object],
    *,
    hint: str,
    rights: bool = True,
    encoding: str = "UTF-8",
) -> tuple[dict[tuple[str, str], ListedDevice], list[Notice]]:
    """Read a list with the columns `site` and `device`, and return its rows by site and device.

    `check(name, row)` raises `ConfigError` for an invalid device. `hint` is for the error about the file's mistakes.
    With `rights`, the topic filters are read too, and a row that leaves them in doubt is a mistake.

    Raises:
        ConfigError: the file can't be read, or has mistakes.
    """
    table = _Table(file, [_SITE_COLUMNS, _DEVICE_COLUMNS], encoding)
    known = {site.casefold(): site for site in sites}
    groups = (_SITE_COLUMNS, _DEVICE_COLUMNS, ("password",), *((name,) for name in FILTER_COLUMNS))
    used = {table.header.column_of(*names) for names in groups}
    allowing = (table.header.column_of(name) for name in ("publish", "subscribe"))
    used -= {column for column in allowing if column is not None and is_negated(table.header.cell(column))}
    devices: dict[tuple[str, str], ListedDevice] = {}
    unknown: dict[str, str] = {}
    for row in table.rows:
        written, name = table.cell(row, *_SITE_COLUMNS) or "", unmarked(table.cell(row, *_DEVICE_COLUMNS) or "")
        site = known.get(written.casefold())
        if site is None and row.is_total:
            continue
        with table.reading(row):
            if site is None:
                if written not in unknown:
                    unknown[written] = nearest(written, sites) if len(unknown) < MISTAKES_SHOWN_MAX else ""
                raise ConfigError(f"{written!r} is not a known site{unknown[written]}; add it with `tidegate site add`")
            cells = {column: table.cell(row, column) for column in FILTER_COLUMNS if rights}
            filters = {column: topic_filters(cell, column) for column, cell in cells.items() if cell is not None}
            listed = ListedDevice(table.cell(row, "password") or "", filters, site)
            if filters or listed.password:
                table.check_width(row)
            if rights:
                _check_unused_cells(row, table.header, used)
            if not listed.password.isprintable():
                raise ConfigError("the password has an invisible character, such as a tab or a no-break space")
            check(name, listed)
            if devices.setdefault((site, name), listed) != listed:
                raise ConfigError(f"{site}/{name} is also in an earlier line, with other values")
    table.finish(len(devices), "device", hint)
    if ignored := table.other_columns(*groups):
        return devices, [
            Notice("warning", f"{file}: these columns are ignored: {', '.join(map(repr, ignored.values()))}")
        ]
    return devices, []


def _check_unused_cells(row: Row, header: Row, used: Collection[int | None]) -> None:
    is_short = any((header.column_of(name) or 0) >= len(row.cells) for name in FILTER_COLUMNS)
    password = header.column_of("password")
    if is_short and password is not None and may_hold_rights("", row.cell(password), may_be_shifted=True):
        raise ConfigError("the row has fewer cells than the header, and its password looks like a topic filter")
    for column, cell in enumerate(row.cells):
        if column not in used and may_hold_rights(heading := header.cell(column), cell, may_be_shifted=is_short):
            if is_short:
                raise ConfigError(f"the row has fewer cells than the header, so {cell!r} may be in the wrong column")
            raise ConfigError(
                f"{cell!r} in the column {heading or column + 1!r} may be about rights, and would be ignored; use one"
                " column each named `publish`, `subscribe` and `deny`, or start the heading with `note`"
            )
