"""Converts one listener of mosquitto, with its access rules, into `[[listeners]]` tables.

A listener that relies on something an edge lacks is left out with an error. It is never opened with fewer checks.
"""

import re
from collections.abc import Iterator
from typing import Any, Final

from tidegate_edge.mosquitto_import.addresses import AddressError, addresses_of
from tidegate_edge.mosquitto_import.conf_file import Line, Version
from tidegate_edge.mosquitto_import.report import Report
from tidegate_edge.mosquitto_import.structure import Listener

Table = dict[str, Any]
Obstacle = tuple[Line, str]
"""A line that keeps a listener from being carried over, and the reason."""

_ACCEPT: Final = "to accept that, add --ignore"
_MISSING: Final = {
    "psk_hint": "an edge has no TLS-PSK; give the devices passwords or certificates",
    "mount_point": "an edge has no mount points, so the clients would reach all topics; use an acl_file",
    "enable_proxy_protocol": "an edge can't read the PROXY protocol; turn it off in the proxy",
    "tls_engine": "an edge reads its key from a PEM file, not from an engine",
    "websockets_origin": f"an edge does not check the Origin header; {_ACCEPT} websockets_origin",
}
_FILE_PLUGINS: Final = {"mosquitto_acl_file": "acl_file", "mosquitto_password_file": "password_file"}
_HARMLESS_PLUGINS: Final = {
    "mosquitto_persist_sqlite": "an edge always keeps its state in data_dir; the plugin's database is not read",
    "mosquitto_sparkplug_aware": "an edge always retains birth messages below $sparkplug/certificates/",
}


def convert_listener(listener: Listener, version: Version, report: Report) -> list[Table]:
    """A table for each address of the listener; none if the listener is left out."""
    place = listener.line or "the listener for this machine"
    protocol = listener.options.get("protocol")
    kind = protocol.choice("mqtt", "websockets", "http_api") if protocol else "mqtt"
    if kind == "http_api":
        report.add("warning", place, "left out: an edge has no HTTP API; see metrics_listen")
        return []
    if listener.port == 0:
        report.add("error", place, "left out: an edge has no Unix socket; move its clients to a port of 127.0.0.1")
        return []
    obstacles: list[Obstacle] = []
    table: Table = {"protocol": "websocket"} if kind == "websockets" else {}
    table |= _tls(listener, obstacles, report)
    table |= _rules(listener, table, obstacles, report)
    obstacles += _restrictions(listener, version)
    for line, reason in obstacles:
        report.add("error", line, f"the listener on port {listener.port} is left out: {reason}")
    if obstacles:
        return []
    if cause := _why_nobody_connects(listener, table):
        report.add("warning", place, f"left out, since no client can log in there with mosquitto either: {cause}")
        return []
    try:
        return [{"listen": str(address), **table} for address in addresses_of(listener, report)]
    except AddressError as error:
        report.add("error", place, f"left out: {error}")
        return []


def _tls(listener: Listener, obstacles: list[Obstacle], report: Report) -> Table:
    options = listener.options
    if not ("certfile" in options and "keyfile" in options):
        wanting = [options[name] for name in ("certfile", "keyfile") if name in options]
        wanting += [options["require_certificate"]] if listener.flag("require_certificate") else []
        obstacles += [(line, "TLS needs both certfile and keyfile") for line in wanting[:1]]
        return {}
    table: Table = {"tls": True}
    table["tls_certificate"], table["tls_key"] = (str(options[name].path(report)) for name in ("certfile", "keyfile"))
    if line := options.get("tls_version"):
        oldest = line.choice("tlsv1", "tlsv1.1", "tlsv1.2", "tlsv1.3")
        if oldest == "tlsv1.3":
            obstacles.append((line, f"an edge also accepts TLS 1.2; {_ACCEPT} tls_version"))
        elif oldest != "tlsv1.2":
            obstacles.append((line, f"an edge rejects clients that lack TLS 1.2; {_ACCEPT} tls_version"))
    if listener.flag("require_certificate"):
        table |= {"require_certificate": True, "tls_authorities": _authorities(listener, obstacles, report)}
    return table


def _authorities(listener: Listener, obstacles: list[Obstacle], report: Report) -> str | None:
    options = listener.options
    cafile = options["cafile"].path(report) if "cafile" in options else None
    if cafile is None or "capath" in options:
        line = options.get("capath", options["require_certificate"])
        obstacles.append((line, "an edge reads all CA certificates from one file; name it with cafile, without capath"))
    if "crlfile" in options and options["crlfile"].path(report) != cafile:
        reason = "an edge reads CRLs from the CA file; append the CRL to it, and name it in both cafile and crlfile"
        obstacles.append((options["crlfile"], reason))
    if listener.flag("disable_client_cert_date_checks"):
        line = options["disable_client_cert_date_checks"]
        obstacles.append((line, f"an edge rejects expired certificates; {_ACCEPT} {line.name}"))
    return None if cafile is None else str(cafile)


def _rules(listener: Listener, tls: Table, obstacles: list[Obstacle], report: Report) -> Table:
    files = _access_files(listener, obstacles, report)
    table: Table = {"own_rules": True, **files}
    # mosquitto's default for a configuration without a listener is also an edge's default on loopback.
    if listener.flag("allow_anonymous") or (_allows_anonymous(listener) and "password_file" in table):
        table["allow_anonymous"] = True
    if listener.flag("use_username_as_clientid"):
        table["use_username_as_clientid"] = True
    if "require_certificate" not in tls:
        return table
    if not _is_named_by_certificate(listener):
        table["use_identity_as_username"] = False
    elif not listener.flag("use_identity_as_username") and table.keys() & {"acl_file", "use_username_as_clientid"}:
        reason = "at an edge the user name is the certificate's common name; change to use_identity_as_username"
        obstacles.append((listener.options["use_subject_as_username"], reason))
    return table


def _access_files(listener: Listener, obstacles: list[Obstacle], report: Report) -> dict[str, str]:
    """The password file and the ACL file, whether a directive or a plugin names them."""
    named = [(name, line) for name, line in sorted(listener.options.items()) if name in _FILE_PLUGINS.values()]
    for plugin in listener.plugins:
        if setting := _FILE_PLUGINS.get(plugin.library):
            if plugin.options.keys() == {setting}:
                named.append((setting, plugin.options[setting]))
            else:
                obstacles.append((plugin.line, f"this plugin takes exactly one option, plugin_opt_{setting}"))
        elif plugin.library in _HARMLESS_PLUGINS:
            report.add("warning", plugin.line, _HARMLESS_PLUGINS[plugin.library])
        elif plugin.library == "mosquitto_dynamic_security":
            reason = "an edge has no dynamic security; move its clients and roles into a password_file and an acl_file"
            obstacles.append((plugin.line, reason))
        else:
            reason = f"an edge runs no plugins, and {plugin.library[:60]} may restrict access"
            obstacles.append((plugin.line, f"{reason}; use a password_file and an acl_file"))
    files: dict[str, str] = {}
    for setting, line in named:
        path = str(line.path(report))
        if files.setdefault(setting, path) != path:
            obstacles.append((line, f"{files[setting]} applies to it too, and an edge takes one {setting} a listener"))
    return files


def _restrictions(listener: Listener, version: Version) -> Iterator[Obstacle]:
    options = listener.options
    yield from ((options[name], reason) for name, reason in _MISSING.items() if name in options)
    if (line := options.get("max_qos")) and line.integer(version) != 2:
        yield line, f"an edge always allows QoS 2; {_ACCEPT} {line.name}"
    line = options.get("accept_protocol_versions")
    if line and not {"3", "4", "5"} <= set(re.split("[, ]", " ".join(line.words()))):
        yield line, f"an edge accepts MQTT 3.1, 3.1.1 and 5; {_ACCEPT} {line.name}"
    if not listener.flag("allow_zero_length_clientid", default=True):
        line = options["allow_zero_length_clientid"]
        yield line, f"an edge assigns an id to a client that has none; {_ACCEPT} {line.name}"


def _why_nobody_connects(listener: Listener, table: Table) -> str | None:
    if "tls" in table and _is_named_by_certificate(listener):
        return None if "require_certificate" in table else "user names from certificates need require_certificate true"
    if "password_file" in table or _allows_anonymous(listener):
        return None
    return "it has neither a password_file nor allow_anonymous true"


def _allows_anonymous(listener: Listener) -> bool:
    return listener.flag("allow_anonymous", default=listener.line is None)


def _is_named_by_certificate(listener: Listener) -> bool:
    return listener.flag("use_identity_as_username") | listener.flag("use_subject_as_username")
