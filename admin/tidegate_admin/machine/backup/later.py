"""Finds the newest files that a server has had, and combines them with those of the backup that is restored.

They are in the `later-files.ORDER` of any of its backups, in a newer backup, or on the machine itself. Such a file is
one line of JSON, followed by an archive like `files.tar`. The settings stay those of the backup.
"""

from __future__ import annotations

import hashlib
import json
import time
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, Self

from tidegate_admin.ca.folder import CA_CERTIFICATE, CaFolder
from tidegate_admin.machine.backup.collecting import collect
from tidegate_admin.machine.backup.folder import Entry, ServerBackup, backups_of, pack_entries, unpack_entries
from tidegate_admin.machine.backup.last import Forgotten, KeptChanges, LastBackup
from tidegate_admin.machine.backup.share import LATER_FILES, orders_in, with_siblings
from tidegate_admin.machine.server.layout import LEARNED_STATE, ServerLayout
from tidegate_admin.notices import Notice
from tidegate_runtime.tls.certificates import pem_blocks
from tidegate_runtime.tls.rotations import Step
from tidegate_wire.errors import ConfigError, IntegrityError, TidegateError

FORMAT_VERSION: Final = 1
_ETC: Final = "etc/tidegate"
_CA, _CA_KEY = map(str, CaFolder(Path(_ETC, "pki")).ca)
_REPLACED_WHOLE: Final = (f"{_ETC}/pki/", *(f"var/lib/tidegate/{name}/" for name in LEARNED_STATE))
"""A file that was deleted from these folders stays deleted."""
_SETTINGS: Final = (".toml", "/server.json", ".conf")
_OF_THE_DATA: Final = ("var/lib/tidegate/core-tls/voters.json", f"{_ETC}/contexts.toml")
"""They list the nodes, and so belong to the backup's data."""


@dataclass(frozen=True, slots=True)
class Files:
    """A server's files at one moment."""

    order: int
    time_ms: int
    root: str
    entries: Sequence[Entry]

    @classmethod
    def of(cls, backup: ServerBackup) -> Self:
        """Read a backup's own files. Raises `IntegrityError` or `OSError`."""
        manifest = backup.manifest
        return cls(manifest.files_order, manifest.time_ms, manifest.root, backup.entries())

    @classmethod
    def read(cls, file: Path) -> Self:
        """Read later files. Raises `IntegrityError` or `OSError`, and `ConfigError` for those of a later version."""
        line, _, archive = file.read_bytes().partition(b"\n")
        with suppress(ValueError, KeyError, TypeError, AttributeError):
            head = json.loads(line)
            if head.pop("sha256") == _digest(head, archive):
                if head["format_version"] != FORMAT_VERSION:
                    raise ConfigError(f"a later version has written {file}", hint="upgrade Tidegate on this machine")
                return cls(head["order"], head["time_ms"], head["root"], unpack_entries(archive, file))
        raise IntegrityError(f"{file} is damaged")

    def encode(self) -> bytes:
        """Return the content of later files."""
        head = {"format_version": FORMAT_VERSION, "order": self.order, "time_ms": self.time_ms, "root": self.root}
        archive = pack_entries(self.entries)
        return b"%s\n%s" % (json.dumps(head | {"sha256": _digest(head, archive)}).encode(), archive)

    def content(self, name: str) -> bytes:
        """Return a file's content, which is empty if it is missing."""
        return next((one.content or b"" for one in self.entries if one.name == name), b"")

    def below(self, root: Path) -> Self:
        """Adapt the paths in the settings to another root directory."""
        return replace(self, root=str(root), entries=[_relocated(one, Path(self.root), root) for one in self.entries])

    def can_follow(self, earlier: Files) -> bool:
        """Whether these are files of the same gateway, and still include its CA's folder."""
        own, theirs = self._authorities(), earlier._authorities()
        return (own == theirs or bool(own & theirs)) and bool(self.content(_CA) or not earlier.content(_CA))

    def node_addresses(self) -> set[str]:
        """Return the addresses of the nodes that the server's commands use."""
        with suppress(ValueError, KeyError, TypeError, AttributeError):
            contexts = tomllib.loads(self.content(f"{_ETC}/contexts.toml").decode())["contexts"].values()
            return {address for one in contexts if "tls_certificate" in one for address in one["core"].split(",")}
        return set()

    def _authorities(self) -> set[bytes]:
        """The CAs that the server trusts, and those that it has replaced."""
        found = set(pem_blocks(self.content(_CA) or self.content(f"{_ETC}/tls/{CA_CERTIFICATE}")))
        for one in (one for one in self.entries if one.name.endswith(("/pki/rotations", ".trust"))):
            with suppress(ValueError):
                steps = map(Step.unverified, (one.content or b"").decode().split())
                found |= {der for step in steps for der in (step.old.main, step.new.main)}
        return found


def _digest(head: object, archive: bytes) -> str:
    return hashlib.sha256(json.dumps(head, sort_keys=True).encode() + archive).hexdigest()


def _relocated(entry: Entry, old_root: Path, root: Path) -> Entry:
    if entry.content is None or old_root == root or not entry.name.endswith((".toml", ".properties")):
        return entry
    content = entry.content
    for top in (_ETC, "var/lib/tidegate"):
        content = content.replace(bytes(old_root / top), bytes(root / top))
    return entry._replace(content=content)


def own_files(layout: ServerLayout, order: int, *, with_ca_key: bool) -> Files:
    """Read this server's files. Raises `OSError`, and `TidegateError` if they are damaged."""
    settings = {name: dict(layout.installation(name).settings()) for name in layout.installed()}
    entries = collect(layout, settings, with_ca_key=with_ca_key)[0]
    return Files(order, time.time_ns() // 1_000_000, str(layout.root), entries)


@dataclass(slots=True, kw_only=True)
class Combined:
    """What a restore writes to the machine."""

    entries: list[Entry]
    time_ms: int
    """The changes up to this time are included."""
    order: int
    """The highest order in the folder of the backups."""
    new_nodes: set[str]
    """The addresses of the nodes that have joined after the backup."""
    undoes_rollback: bool = False
    """Whether the entries have the changes that the machine or the backup lacks because of a rollback."""
    forgotten: Forgotten | None = None
    """Such changes, if the entries still lack them."""
    notices: list[Notice] = field(default_factory=list)


def combine(layout: ServerLayout, backup: ServerBackup, *, keeps_settings: bool = False) -> Combined:
    """Return the files to restore, with the paths of this machine. Raises `TidegateError` or `OSError`.

    With `keeps_settings`, the files of settings that the machine has are left out.
    """
    notices: list[Notice] = []
    old = Files.of(backup).below(layout.root)
    sources = dict(_sources(backup))
    new = old
    for order in sorted((one for one in sources if one > old.order), reverse=True):
        try:
            source = sources[order]
            found = Files.read(source) if isinstance(source, Path) else Files.of(source)
        except (IntegrityError, OSError) as error:
            notices.append(Notice("warning", f"{error}, so its changes are lost; check who has been removed lately"))
            continue
        if found.can_follow(old):
            new = found.below(layout.root)
            break
    kept, manifest = KeptChanges.read(layout.etc), backup.manifest
    of_backup = Forgotten(manifest.forgotten_order, manifest.forgotten_folder) if manifest.forgotten_order else None
    forgotten = max(filter(None, (kept.forgotten, of_backup)), default=None)
    is_backup = not isinstance(sources.get(new.order), Path)
    is_foreign = not is_backup and kept.is_foreign(new.order)  # perhaps no command has noticed the rollback yet
    undoes_rollback = new.order >= forgotten.order if forgotten else is_foreign
    if undoes_rollback:
        text = "the accounts are those from before the rollback; repeat any change that you have made since, above all "
        notices.append(Notice("warning", text + "the removal of a device, reader or site"))
    elif (own := _own_if_newer(layout, new, is_backup=is_backup)) is not None:
        new = own
    new_nodes = new.node_addresses() - old.node_addresses()
    if keeps_settings:
        old, new = (_without_settings_of(layout, files) for files in (old, new))
    entries = _overlaid(old, new, notices)
    order = max([old.order, *sources])
    return Combined(
        entries=entries,
        time_ms=new.time_ms,
        order=order,
        new_nodes=new_nodes,
        undoes_rollback=undoes_rollback,
        forgotten=None if undoes_rollback else forgotten,
        notices=notices,
    )


def _sources(backup: ServerBackup) -> Iterator[tuple[int, Path | ServerBackup]]:
    """Later files count even if their backup is damaged."""
    yield from ((one.manifest.files_order, one) for one in backups_of(backup.path.parent, backup.manifest.host))
    for path in with_siblings(backup.path):
        yield from ((order, path / f"{LATER_FILES}{order}") for order in orders_in(path))


def _own_if_newer(layout: ServerLayout, newest: Files, *, is_backup: bool) -> Files | None:
    """Return the machine's files, unless they are damaged, rolled back, or from a restore that was interrupted."""
    last, kept = LastBackup.read(layout.etc), KeptChanges.read(layout.etc)
    is_older = last.newest_time_ms < newest.time_ms if is_backup or not kept.issued else kept.is_foreign(newest.order)
    if last.newest_time_ms and not is_older:
        with suppress(TidegateError, OSError):
            if (own := own_files(layout, newest.order, with_ca_key=True)).can_follow(newest):
                return own
    return None


def _without_settings_of(layout: ServerLayout, files: Files) -> Files:
    def is_kept(name: str) -> bool:
        return name.endswith(_SETTINGS) and not name.startswith(_REPLACED_WHOLE) and (layout.root / name).exists()

    return replace(files, entries=[one for one in files.entries if not is_kept(one.name)])


def _overlaid(old: Files, new: Files, notices: list[Notice]) -> list[Entry]:
    entries = {one.name: one for one in old.entries if not one.name.startswith(_REPLACED_WHOLE)}
    for one in new.entries:
        is_setting = one.name.endswith(_SETTINGS) and one.name in entries
        if not (is_setting or one.name in _OF_THE_DATA):
            entries[one.name] = one
        elif one.name not in _OF_THE_DATA and one.content != entries[one.name].content:
            entries[f"{one.name}.later"] = one._replace(name=f"{one.name}.later")
            text = f"{Path(new.root, one.name)} is as in the backup; its later version is beside it, ending in .later"
            notices.append(Notice("warning", text))
    entries |= {one.name: one for one in old.entries if one.name in _OF_THE_DATA}
    key, is_same_ca = entries.get(_CA_KEY), pem_blocks(old.content(_CA))[:1] == pem_blocks(new.content(_CA))[:1]
    if is_same_ca and not (key and (key.content or Path(new.root, _ETC, "pki", key.link).exists())):
        entries |= {one.name: one for one in old.entries if one.name == _CA_KEY and one.content}
    return list(entries.values())
