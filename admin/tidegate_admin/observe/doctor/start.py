"""Checks what a component needs at start-up: its own data directory, a matching certificate, and readable files."""

import grp
import json
import pwd
import re
import shlex
import sqlite3
import stat
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from tidegate_admin.observe.doctor.findings import EXIT_SETTINGS, Finding, failed, ok, warning
from tidegate_admin.service_names import ServiceName
from tidegate_runtime.files import read_text
from tidegate_runtime.tls.identity import TlsIdentity, read_certificate
from tidegate_wire.errors import ConfigError, TidegateError
lazy from tidegate_admin.install.installation import holds_password
lazy from tidegate_admin.install.server.layout import ServerLayout
lazy from tidegate_admin.recovery.lost_data import diagnose, known_cluster, obstacle_to_node
lazy from tidegate_core.front.access.rights import check_is_node
lazy from tidegate_core.partition.data_dir import read_meta
lazy from tidegate_core.settings import CoreSettings
lazy from tidegate_edge.devices.access import DeviceAccess
lazy from tidegate_edge.event_log.opening import FILE_NAME, owner_of
lazy from tidegate_wire.identifiers import NodeId

_READ, _ENTER = stat.S_IROTH, stat.S_IXOTH
_FILES = (
    *("tls_certificate", "tls_key", "tls_authorities", "site_authority", "password_file", "acl_file"),
    *("sasl_password_file", "client_properties", "core_authorities"),
)


def judge_owner(
    component: str | None, data_dir: Path, settings: Mapping[str, Any], config: Path | None = None
) -> Finding | None:
    """Report data that is gone, belongs to another edge, node or cluster, or can't be opened. Nothing is modified."""
    try:
        if component == "edge" and (owner := _edge_of(data_dir)) and settings.get("id") not in (None, owner):
            found = f"{data_dir} belongs to the edge {owner!r}, not to {settings['id']!r}"
            return failed(
                "data directory", found, f"--id {shlex.quote(owner)}, or a --data-dir of its own", EXIT_SETTINGS
            )
        if component == "core" and isinstance(settings.get("node_id"), int):
            _check_core(data_dir, settings["node_id"])
            return _judge_cluster(settings, config)
    except TidegateError as error:
        return failed("data directory", str(error), error.hint, error.exit_code)
    except (OSError, sqlite3.Error) as error:
        return failed(
            "data directory", f"{data_dir} can't be read: {error}", "make a copy of it, then start the component"
        )
    except ModuleNotFoundError:  # the version check has reported it
        pass
    return None


def _edge_of(data_dir: Path) -> str | None:
    path = data_dir.absolute() / FILE_NAME
    if not path.exists():
        return None
    with closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)) as connection:
        return owner_of(connection, path) if connection.execute("SELECT 1 FROM sqlite_master").fetchone() else None


def _check_core(data_dir: Path, node_id: int) -> None:
    read_meta(data_dir, NodeId(node_id))


def _judge_cluster(settings: Mapping[str, Any], config: Path | None) -> Finding | None:
    is_installed = config is not None and config.absolute().match("etc/tidegate/core.toml")
    layout = ServerLayout(config.absolute().parents[2]) if config and is_installed else None
    names = ("node_id", "data_dir", "voters", "voters_file", "cluster_file")
    try:
        node = CoreSettings.model_validate({name: settings[name] for name in names if settings.get(name) is not None})
    except ValueError:  # the settings check has reported it
        return None
    node = node.model_copy(update={"tls_certificate": (file := settings.get("tls_certificate")) and Path(file)})
    if error := obstacle_to_node(layout, node):
        return failed("data directory", str(error), error.hint)
    if error := known_cluster(layout, node).lost_data():
        return warning("data directory", str(error), f"the node copies from the other nodes; otherwise, {error.hint}")
    return None


def judge_lost_cluster(core: str, *, answers: bool) -> Finding | None:
    """Report that this machine's node or bridge has lost the cluster at these addresses; otherwise return None."""
    with suppress(ModuleNotFoundError):  # an edge has no server's packages
        if error := diagnose(core, answers=answers):
            return failed("cluster", str(error), error.hint)
    return None


def judge_name(component: str | None, identity: TlsIdentity, settings: Mapping[str, Any]) -> Finding | None:
    """Report a valid certificate whose name peers will reject; otherwise return None."""
    name, check = identity.name(), "certificate's name"
    if (
        component == "edge"
        and str(settings.get("uplink")).startswith("mqtts:")
        and settings.get("id") not in (None, name)
    ):
        found = f"it is {name!r}, but id is {settings['id']!r}: a bridge accepts an edge only if the two match"
        add = shlex.join(["tidegate", "site", "add", str(settings["id"])])
        remedy = f"set id = {json.dumps(name)}, or run `{add}`; a third-party broker in between may not check the name"
        return failed(check, found, remedy, EXIT_SETTINGS)
    return _judge_node(identity, settings.get("superusers") or ()) if component == "core" else None


def _judge_node(identity: TlsIdentity, superusers: Sequence[str]) -> Finding | None:
    own = read_certificate(identity.certificate)
    if not (superusers or own.role):
        found = (
            "none: any certificate that tls_authorities signed, except with `--role edge`, can read and write"
            " every stream"
        )
        remedy = "use certificate roles or superusers: `tidegate manual operate/open-cluster`"
        return warning("access rules", found, remedy)
    try:
        check_is_node(own, superusers)
    except ConfigError as error:
        return failed("certificate's name", str(error), error.hint or "", EXIT_SETTINGS)
    return None


def judge_service(component: str, config: Path, settings: Mapping[str, Any]) -> list[Finding]:
    """Report whether the systemd service for this settings file can read its files, whichever user runs doctor.

    There are no findings if no unit uses the file.
    """
    config = config.absolute()
    service = ServiceName.of_config(component, config)
    name = f"tidegate-{service}.service"
    text = ""
    for units in {config.parent.parent / "systemd/system", Path("/etc/systemd/system")}:
        for file in (units / name, *sorted(units.glob(f"{name}.d/*.conf"))):
            with suppress(OSError):
                text += file.read_text(encoding="utf-8", errors="replace").replace("%%", "%") + "\n"

    def values(key: str) -> list[str]:
        return " ".join(re.findall(rf"^(?:{key})=(.*)$", text, re.MULTILINE)).split()

    if str(config) not in re.sub(r'\\(["\\])|\$(\$)', r"\1\2", text) or not values("User|DynamicUser"):
        return []
    root = config.parent.parent.parent
    user, groups = _account(values("User")[-1:], values("Group|SupplementaryGroups"))
    given = [Path(one) for one in re.findall(r"^LoadCredential=[^:\n]*:(.*)$", text, re.MULTILINE)]
    given += [root / "var/lib" / one for one in values("StateDirectory")]
    files = [config, *(Path(settings[one]) for one in _FILES if isinstance(settings.get(one), str))]
    files = [file for file in files if user != 0 and not any(map(file.is_relative_to, given))]
    closed = dict.fromkeys(path for file in files for path in _closed(file, root, user, groups))
    remedy = f"`{service.install_command}` gives the service its private files"
    if component != "edge":
        remedy = f"`{service.install_command}` passes private keys to the service; let all users read certificates"
    found = [failed("service", f"{name} runs as a user who may not read {path}", remedy) for path in closed]
    data_dir = settings.get("data_dir")
    writable = [*given, *(Path(one.lstrip("-+")) for one in values("ReadWritePaths"))]
    if data_dir and values("DynamicUser") and not any(map(Path(data_dir).is_relative_to, writable)):
        found.append(failed("service", f"{name} may not write {data_dir}", f"systemctl edit {name}: ReadWritePaths="))
    return found or [ok("service", f"{name} may read its files")]


def judge_config_mode(component: str, config: Path) -> list[Finding]:
    """A warning if every user of the machine may read a password in the settings file."""
    with suppress(OSError, ConfigError):  # the settings check reports these
        if config.stat().st_mode & stat.S_IROTH and holds_password(read_text(config)):
            install = ServiceName.of_config(component, config).install_command
            remedy = f"chmod 600 {shlex.quote(str(config))}; for a service, `{install}` does it"
            return [warning("settings file", f"every user of this machine may read the password in {config}", remedy)]
    return []


def _account(users: list[str], groups: list[str]) -> tuple[int | None, set[int]]:
    """Return the service's user id and group ids. A systemd dynamic user has no id here, and owns no files."""
    known = [one for one in pwd.getpwall() if one.pw_name in users or str(one.pw_uid) in users]
    named = {
        one.gr_gid for one in grp.getgrall() if {one.gr_name, str(one.gr_gid)} & {*groups} or {*one.gr_mem} & {*users}
    }
    named |= {int(one) for one in groups if one.isdecimal()}
    return known[0].pw_uid if known else None, named | {one.pw_gid for one in known}


def _closed(file: Path, root: Path, user: int | None, groups: set[int]) -> Iterator[Path]:
    """Yield the first directory or file on the path whose permissions block the user."""
    folders = [(folder, _ENTER) for folder in reversed(file.parents) if not root.is_relative_to(folder)]
    with suppress(OSError):  # a missing file is reported by its own check
        for path, right in (*folders, (file, _READ)):
            status = path.stat()
            if not status.st_mode & right << (6 if status.st_uid == user else 3 if status.st_gid in groups else 0):
                yield path
                return


# Whether an edge can use its password_file and acl_file, and whether other users can read the hashes.


def judge_accounts(password_file: Path | None, acl_file: Path | None) -> Finding:
    """Load both files exactly as the edge does, and report any problem."""
    check = "device accounts"
    try:
        DeviceAccess(password_file, acl_file, use_username_as_clientid=False)
    except ConfigError as error:
        return failed(check, str(error), error.hint or "see password_file and acl_file", EXIT_SETTINGS)
    if password_file is not None and password_file.stat().st_mode & stat.S_IROTH:
        return warning(
            check,
            f"every user of this machine can read {password_file}, and try to crack its hashes",
            f"chmod o= {shlex.quote(str(password_file))}, and check that the edge can still read it",
        )
    return ok(check, " and ".join(str(file) for file in (password_file, acl_file) if file is not None))
