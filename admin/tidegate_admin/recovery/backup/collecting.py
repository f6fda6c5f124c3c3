"""Reads the files of a server that go into a backup: everything except the core's data."""

import os
import stat
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

from tidegate_admin.install.bridges.plan import FILE_PREFIX
from tidegate_admin.install.installation import SECRETS
from tidegate_admin.install.server.layout import LEARNED_STATE, ServerLayout
from tidegate_admin.notices import Notice
from tidegate_admin.recovery.backup.change_sets import CA_KEY
from tidegate_admin.recovery.backup.encryption import current_cas, encrypted
from tidegate_admin.recovery.backup.errors import LostCaError, UnrestorableError
from tidegate_admin.recovery.backup.folder import Entry
from tidegate_admin.recovery.backup.last import KeptChanges, LastBackup
from tidegate_admin.recovery.backup.schedule import Schedule
from tidegate_admin.recovery.backup.takeover import marker_files
from tidegate_admin.trust.ca.check import check_folder
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_runtime.files import TEXT_BYTES_MAX
from tidegate_runtime.kafka_client.client_files import ClientProperties
from tidegate_wire.errors import ConfigError

_NO_INPUTS: Final = frozenset({"data_dir", "ready_file"})
_NEEDED_FILES: Final = (*SECRETS, "tls_certificate", "tls_authorities")
"""The settings without whose files a service does not start."""


def collect(
    layout: ServerLayout, settings: Mapping[str, Mapping[str, Any]], *, with_ca_key: bool
) -> tuple[list[Entry], list[Notice]]:
    """Read everything except the core's data."""
    ca, units = CaFolder(layout.pki), Schedule(layout.root).service.parent
    ca_keys = {ca.ca.key, ca.next_ca}
    left_out = {LastBackup.file(layout.etc), layout.etc / KeptChanges.NAME, *marker_files(layout)}
    left_out |= set() if with_ca_key or ca.ca.key.is_symlink() else {ca.ca.key, ca.ca.key.resolve()}
    tops = [layout.etc, *(layout.root / "var/lib/tidegate" / name for name in LEARNED_STATE)]
    tops += units.glob("tidegate-*.d")
    named = [path for one in settings.values() for path in _named_files(one)]
    outside = [path for path in named if not path.is_relative_to(layout.root)]
    tops += [path for path in named if path not in outside and not any(map(path.is_relative_to, tops))]
    with ExitStack() as stack:
        if layout.pki.is_dir():
            stack.enter_context(Inventory(layout.pki).locked())
        _check_restorable(layout, settings)
        entries = {one.name: one for top in tops for one in _read(layout.root, top, left_out, kept_links=ca_keys)}

    warnings = [f"{path} is outside of {layout.root}, and is not in the backup" for path in outside]
    if (not with_ca_key or ca.ca.key.is_symlink()) and ca.next_ca.exists():
        warnings.append(f"once the old CA is retired, a restore needs the new key; copy {ca.next_ca} to another disk")
    if layout.record.exists() and not ca.has_ca:
        warnings.append(f"the CA's folder is not at {layout.pki}, so it is not in the backup; back it up where it is")
    if layout.has_service("edge"):
        warnings.append("the edge on this machine is not in the backup; use `tidegate edge backup` for it")
    archives = [values["to"] for name, values in settings.items() if name.startswith("sink-parquet")]
    warnings += [f"the Parquet files in {one} are not in the backup" for one in archives if one.startswith("/")]
    return list(entries.values()), [Notice("warning", text) for text in warnings]


def has_ca_key(entries: Iterable[Entry]) -> bool:
    """Whether the CA's key is among these files."""
    return any(entry.name == CA_KEY and entry.content for entry in entries)


def protected(layout: ServerLayout, entries: Sequence[Entry], *, is_asked: bool) -> Sequence[Entry]:
    """Return the files as a backup stores them. If they lack the CA's key, their secrets are encrypted.

    A server that has joined never has that key, so it encrypts them only with `is_asked`.
    """
    is_first_server = layout.record.exists() or CaFolder(layout.pki).has_ca
    if has_ca_key(entries) or not (is_asked or is_first_server) or not (cas := current_cas(entries)):
        return entries
    return encrypted(entries, cas)


def _check_restorable(layout: ServerLayout, settings: Mapping[str, Mapping[str, Any]]) -> None:
    """Running services don't notice a lost file, so backups without it would replace all those that have it."""
    needed = [values[name] for values in settings.values() for name in _NEEDED_FILES if values.get(name)]
    if layout.pki.is_symlink() and not CaFolder(layout.pki).has_ca:  # a lost volume comes back empty
        raise LostCaError(f"the CA in {layout.pki} is missing")
    problems = [f"{path} is missing" for path in needed if path.is_relative_to(layout.root) and not path.exists()]
    try:
        check_folder(layout.pki)
    except ConfigError as error:
        problems.append(str(error))
    if problems:
        raise UnrestorableError(
            f"the server's own files are damaged: {problems[0]}",
            hint="repair the file, or take it from files.tar in an earlier backup, unless that is encrypted; "
            "`tidegate cluster backup` copies the events meanwhile",
        )


def _named_files(settings: Mapping[str, Any]) -> Iterator[Path]:
    """Yield the files that a component's settings refer to, wherever they are."""
    for name, value in settings.items():
        if isinstance(value, Path) and name not in _NO_INPUTS and value.is_file():
            yield value
            if name == "client_properties":
                properties = ClientProperties.read(value)
                files = (file for one in properties.file_names() for file in properties.files(one))
                yield from (Path(os.path.normpath(file)) for file in files if file.is_file())


def _read(root: Path, path: Path, left_out: set[Path], *, kept_links: set[Path]) -> Iterator[Entry]:
    """Yield a path and all below it. Links are followed, except to the CA's key, which was moved away on purpose."""
    name = str(path.relative_to(root))
    if path in left_out or path.resolve() in left_out or path.name.startswith(FILE_PREFIX):
        return
    with suppress(FileNotFoundError):  # the path does not exist, or was a temporary file
        if path.is_symlink() and (path in kept_links or not path.exists()):
            yield Entry(name, 0o777, link=str(path.readlink()))
        elif stat.S_ISDIR((status := path.stat()).st_mode):
            yield Entry(name, stat.S_IMODE(status.st_mode))
            for child in sorted(path.iterdir()):
                yield from _read(root, child, left_out, kept_links=kept_links)
        elif stat.S_ISREG(status.st_mode) and path.suffix != ".new":
            if status.st_size > TEXT_BYTES_MAX:
                raise ConfigError(f"{path} is too large for a file of settings", hint="move it to another folder")
            yield Entry(name, stat.S_IMODE(status.st_mode), path.read_bytes())
