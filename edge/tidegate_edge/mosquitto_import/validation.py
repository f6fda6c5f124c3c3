"""Checks imported settings as the start of an edge would, and checks that some client can use the edge."""

from collections.abc import Mapping, Sequence
from itertools import combinations
from pathlib import Path
from typing import Any, Final

from pydantic import ValidationError

from tidegate_broker.password_file import UnsupportedAccountError, scan_passwords
from tidegate_edge.devices.access import check_regular_file, read_access_file
from tidegate_edge.devices.acl_file import parse_acl
from tidegate_edge.listener_settings import ListenerSettings
from tidegate_edge.mosquitto_import.addresses import binding_failure
from tidegate_edge.mosquitto_import.conf_file import Version
from tidegate_edge.mosquitto_import.report import Report
from tidegate_edge.settings import EdgeSettings
from tidegate_runtime.address import Address
from tidegate_wire.errors import ConfigError

_STAND_INS: Final = {"id": "site", "uplink": "mqtt://127.0.0.1:1884", "data_dir": "edge"}
"""Placeholders for the three settings that the user adds."""


def validate(
    settings: Mapping[str, Any], tables: Sequence[Mapping[str, Any]], version: Version, report: Report
) -> None:
    """Report what would keep an edge with these settings from starting or from serving anybody.

    `tables` are all imported listeners, each with its own rules.
    """
    try:
        edge = EdgeSettings.model_validate({**_STAND_INS, **settings})
        listeners = [ListenerSettings.model_validate(table) for table in tables]
    except ValidationError as error:
        for mistake in error.errors():
            place = ".".join(map(str, mistake["loc"]))
            _no_start(report, place, mistake["msg"].removeprefix("Value error, ")[:200])
        return
    _check_addresses([Address.parse(listener.listen) for listener in listeners], report)
    for listener in listeners:
        _check_tls(edge, listener, report)
    password_files = dict.fromkeys(listener.password_file for listener in listeners)
    has_accounts = {path: _check_passwords(path, report) for path in password_files if path}
    acl_files = dict.fromkeys(listener.acl_file for listener in listeners)
    has_rights = {path: _check_acl(path, version, report) for path in acl_files if path}

    def serves(listener: ListenerSettings) -> bool:
        is_named = listener.require_certificate and listener.use_identity_as_username
        admits = is_named or listener.allow_anonymous or not listener.password_file
        admits = admits or (listener.password_file is not None and has_accounts[listener.password_file])
        return admits and (listener.acl_file is None or has_rights[listener.acl_file])

    if not any(map(serves, listeners)):
        report.add("error", "", "the edge would serve nobody: no listener lets a client log in and use a topic")


def _no_start(report: Report, place: str, reason: object) -> None:
    report.add("error", place, f"the edge would not start: {reason}")


def _check_addresses(addresses: Sequence[Address], report: Report) -> None:
    for host in dict.fromkeys(address.host for address in addresses):
        if failure := binding_failure(host):
            _no_start(report, "listener", f"{host[:60]} is not an address or an interface of this machine: {failure}")
    for one, other in combinations(addresses, 2):
        hosts = {one.host, other.host}
        is_covered = (":" in one.host) == (":" in other.host) and hosts & {"0.0.0.0", "::"}
        if one.port == other.port and (len(hosts) == 1 or is_covered):
            _no_start(report, "listener", f"{one} and {other} need the same port")


def _check_tls(edge: EdgeSettings, listener: ListenerSettings, report: Report) -> None:
    if (tls := edge.tls_of(listener)) is None:
        return
    try:
        for setting in ("tls_certificate", "tls_key", "tls_authorities"):
            if path := getattr(listener, setting):
                check_regular_file(setting, path)
        tls.server_context()
    except ConfigError as error:
        _no_start(report, "", error)


def _check_passwords(path: Path, report: Report) -> bool:
    """Returns False if the file is known to have no account."""
    try:
        accounts, mistakes = scan_passwords(read_access_file("password_file", path), f"password_file: {path}")
    except ConfigError as error:
        _no_start(report, "", error)
        return True
    for mistake in mistakes:
        if isinstance(mistake, UnsupportedAccountError):
            report.add("error", "", f"{mistake}; this user would be locked out: {mistake.hint}")
        else:
            report.add("warning", "", f"{mistake}; like mosquitto 2.0, the edge uses each user's last valid line")
    if not accounts:
        report.add("warning", "password_file", f"{path} has no usable account")
    return bool(accounts)


def _check_acl(path: Path, version: Version, report: Report) -> bool:
    """Returns False if the file is known to grant nothing."""
    try:
        rules = parse_acl(read_access_file("acl_file", path), f"acl_file: {path}")
    except ConfigError as error:
        _no_start(report, "", error)
        return True
    if rules.depends_on_dialect:
        text = f"%u and %c in {path} are filled in as by mosquitto {version}; for another, see --mosquitto-version"
        report.add("note", "acl_file", text)
    for name in [name for name in rules.topics if name and " #" in name][:10]:
        report.add("warning", "acl_file", f"{path}: as in mosquitto, the comment is part of the user {name[:60]!r}")
    if rules.grants_nothing:
        report.add("warning", "acl_file", f"{path} grants no topic to anybody")
    return not rules.grants_nothing
