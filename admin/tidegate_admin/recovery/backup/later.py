"""Finds the newest files that a server has had, and combines them with those of the backup that is restored.

They are in the `later-files.ORDER` of any of its backups, in a newer backup, or on the machine itself. Such a file is
one line of JSON, followed by an archive like `files.tar`. `later_settings.py` has the rules for settings.
"""

from __future__ import annotations

import hashlib
import json
import time
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, Self

from tidegate_admin.install.installation import SECRETS
from tidegate_admin.install.server.layout import LEARNED_STATE, ServerLayout
from tidegate_admin.notices import Notice
from tidegate_admin.recovery.backup import not_repeated
from tidegate_admin.recovery.backup.collecting import collect
from tidegate_admin.recovery.backup.folder import Entry, ServerBackup, backups_of, pack_entries, unpack_entries
from tidegate_admin.recovery.backup.last import Forgotten, KeptChanges, LastBackup
from tidegate_admin.recovery.backup.later_settings import ESSENTIAL, keeping_data
from tidegate_admin.recovery.backup.schedule import Schedule
from tidegate_admin.recovery.backup.share import LATER_FILES, orders_in, run_folder, with_siblings
from tidegate_admin.trust.ca.folder import CA_CERTIFICATE, CaFolder
from tidegate_runtime.files import replace_file
from tidegate_runtime.tls.certificates import pem_blocks
from tidegate_runtime.tls.rotations import Step
from tidegate_wire.errors import ConfigError, IntegrityError, TidegateError

FORMAT_VERSION: Final = 1
_ETC: Final = "etc/tidegate"
_CA, _CA_KEY = map(str, CaFolder(Path(_ETC, "pki")).ca)
_REPLACED_WHOLE: Final = (f"{_ETC}/pki/", *(f"var/lib/tidegate/{name}/" for name in LEARNED_STATE))
"""A file that was deleted from these folders stays deleted."""
_SETTINGS: Final = (".toml", "/server.json", ".conf")
_VOTERS: Final = "var/lib/tidegate/core-tls/voters.json"
_CONTEXTS: Final = f"{_ETC}/contexts.toml"
"""These two list the nodes, which belong to the backup's data."""
_UNDOES_ROLLBACK: Final = Notice(
    "warning",
    "the accounts and settings are those from before the rollback; repeat any change that you have made since, above "
    "all the removal of a device, reader or site",
)


@dataclass(frozen=True, slots=True)
class Files:
    """A server's files at one moment."""

    order: int
    time_ms: int
    root: str
    entries: Sequence[Entry]
    services: Sequence[str] = ()
    """The installed services. Versions up to 0.4.0 did not record them with later files."""

    @classmethod
    def of(cls, backup: ServerBackup) -> Self:
        """Read a backup's own files. Raises `IntegrityError` or `OSError`."""
        manifest = backup.manifest
        return cls(manifest.files_order, manifest.time_ms, manifest.root, backup.entries(), manifest.services)

    @classmethod
    def read(cls, file: Path) -> Self:
        """Read later files. Raises `IntegrityError` or `OSError`, and `ConfigError` for those of a later version."""
        line, _, archive = file.read_bytes().partition(b"\n")
        with suppress(ValueError, KeyError, TypeError, AttributeError):
            head = json.loads(line)
            if head.pop("sha256") == _digest(head, archive):
                if head["format_version"] != FORMAT_VERSION:
                    raise ConfigError(f"a later version has written {file}", hint="upgrade Tidegate on this machine")
                return cls(
                    head["order"],
                    head["time_ms"],
                    head["root"],
                    unpack_entries(archive, file),
                    head.get("services", ()),
                )
        raise IntegrityError(f"{file} is damaged")

    def encode(self) -> bytes:
        """Return the content of later files."""
        head = {"format_version": FORMAT_VERSION, "order": self.order, "time_ms": self.time_ms, "root": self.root}
        head["services"] = list(self.services)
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
        """Return the addresses of the other nodes that the server's commands use. Its own address may change."""
        own = None
        with suppress(ValueError):
            own = tomllib.loads(self.content(f"{_ETC}/core.toml").decode("utf-8-sig")).get("advertise")
        with suppress(ValueError, KeyError, TypeError, AttributeError):
            contexts = tomllib.loads(self.content(_CONTEXTS).decode())["contexts"].values()
            used = (address for one in contexts if "tls_certificate" in one for address in one["core"].split(","))
            return {address for address in used if address != own}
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
    """Read this server's files. Raises `OSError`, and `TidegateError` if they are damaged.

    The last valid version stands in for a broken settings file, which must not keep other changes from the backup.
    """
    settings, contents = {}, {}
    for name in layout.installed():
        service = layout.installation(name)
        valid = run_folder(layout.root) / service.config.name
        try:
            settings[name] = dict(service.settings())
            _check_files_exist(layout, settings[name], valid)
            replace_file(valid, service.config.read_bytes(), mode=0o600)
        except ConfigError:
            if not (valid.exists() and service.config.exists()):
                raise
            settings[name], contents[f"{_ETC}/{name}.toml"] = dict(service.settings(valid)), valid.read_bytes()
    found = collect(layout, settings, with_ca_key=with_ca_key)[0]
    entries = [one._replace(content=contents.get(one.name, one.content)) for one in found]
    if (schedule := Schedule(layout.root)).timer.exists():
        entries.append(Entry(str(schedule.service.relative_to(layout.root)), 0o644, schedule.service.read_bytes()))
    return Files(order, time.time_ns() // 1_000_000, str(layout.root), entries, list(settings))


def _check_files_exist(layout: ServerLayout, settings: Mapping[str, Any], valid: Path) -> None:
    """A mistyped path breaks a settings file too. If the file itself is lost, `collect` reports that."""
    paths = filter(None, map(settings.get, (*SECRETS, "tls_certificate", "tls_authorities")))
    if valid.exists() and any(path.is_relative_to(layout.root) and not path.exists() for path in paths):
        raise ConfigError(f"{valid.name} names a file that does not exist")


@dataclass(slots=True, kw_only=True)
class Combined:
    """What a restore writes to the machine."""

    entries: list[Entry]
    services: list[str]
    """The services to install, in the order in which they start."""
    earlier_settings: dict[str, str | None] = field(default_factory=dict)
    """The backup's settings of each service that gets later ones, or None if the service is new."""
    not_repeated: list[str] = field(default_factory=list)
    """The later changes that are left out because they delete or skip data, each with its command."""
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
        notices.append(_UNDOES_ROLLBACK)
    elif (own := _own_if_newer(layout, new, is_backup=is_backup)) is not None:
        new = replace(own, services=own.services or new.services)  # `server uninstall` leaves only the files
    new_nodes = new.node_addresses() - old.node_addresses()
    if keeps_settings:
        old, new = (_without_settings_of(layout, files) for files in (old, new))
    combined = _combined(layout, old, new, notices)
    if keeps_settings and layout.has_service("core"):
        combined.services = layout.installed()
    return replace(
        combined,
        order=max([old.order, *sources]),
        new_nodes=new_nodes,
        undoes_rollback=undoes_rollback,
        forgotten=None if undoes_rollback else forgotten,
    )


def hosts_of(layout: ServerLayout, backup: ServerBackup) -> set[str]:
    """Return all names that the server has after a restore of this backup. Raises as `combine`."""
    hosts = {backup.manifest.host}
    for entry in combine(layout, backup).entries:
        if layout.root / entry.name == layout.record:
            with suppress(ValueError, KeyError, TypeError):
                hosts.update(json.loads(entry.content or b"")["hosts"])
    return hosts


def combine_forgotten(layout: ServerLayout, forgotten: Forgotten, backup_name: str) -> Combined:
    """Return the files of a rolled-back server with the changes that it lacks. Raises `TidegateError` or `OSError`."""
    folder, own = Path(forgotten.folder), own_files(layout, 0, with_ca_key=True)
    backups = with_siblings(folder / backup_name) if folder.is_dir() else []
    order, backup = max(((order, path) for path in backups for order in orders_in(path)), default=(0, folder))
    with suppress(IntegrityError):
        if order >= forgotten.order and (new := Files.read(backup / f"{LATER_FILES}{order}")).can_follow(own):
            return _combined(layout, own, new.below(layout.root), [_UNDOES_ROLLBACK])
    raise IntegrityError(
        f"the newer accounts in {folder} are missing, damaged, or those of another gateway; nothing was changed",
        hint="mount the backup's disk; if they are lost, repeat your removals since the snapshot, and run "
        f"`sudo tidegate server backup {folder} --use-own-accounts`",
    )


def _combined(layout: ServerLayout, old: Files, new: Files, notices: list[Notice]) -> Combined:
    entries, log = _overlaid(old, new, notices), f"{_ETC}/{not_repeated.NAME}"
    essential = [name for name in ESSENTIAL if name in (*old.services, *new.services)]
    combined = Combined(
        entries=[],
        services=list(dict.fromkeys([*essential, *(new.services or old.services)])),
        not_repeated=not_repeated.commands_between(old.content(log), new.content(log)),
        time_ms=new.time_ms,
        order=new.order,
        new_nodes=set(),
        notices=notices,
    )
    if not new.services:
        text = "an earlier version has kept the changes since the backup, so repeat any change to mappings and mutes, "
        notices.append(Notice("warning", text + "and any installation or removal of a service"))
    for name in combined.services:
        earlier, entry = old.content(file := f"{_ETC}/{name}.toml"), entries.get(file)
        if name not in old.services:
            combined.earlier_settings[name] = None
        elif new.services and name not in new.services:
            text = f"the removal of tidegate-{name}; to repeat it, run `sudo tidegate {name} uninstall`"
            combined.not_repeated.append(text)
        if earlier and entry and entry.content and entry.content != earlier:
            combined.earlier_settings.setdefault(name, before := earlier.decode("utf-8-sig", "replace"))
            with suppress(TidegateError, ValueError):  # `install_newest` reports invalid settings
                text, lines = keeping_data(layout.installation(name), before, entry.content.decode("utf-8-sig"))
                entries[file] = entry._replace(content=text.encode())
                entries[f"{file}.earlier"] = Entry(f"{file}.earlier", 0o600, earlier)
                combined.not_repeated += lines
                text = f"{layout.root / file} has its latest changes; the version before them ends in .earlier"
                notices.append(Notice("note", text))
    return replace(combined, entries=list(entries.values()))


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
                return replace(own, time_ms=newest.time_ms) if last.standby else own  # it knows only the backup
    return None


def _without_settings_of(layout: ServerLayout, files: Files) -> Files:
    def is_kept(name: str) -> bool:
        return name.endswith(_SETTINGS) and not name.startswith(_REPLACED_WHOLE) and (layout.root / name).exists()

    return replace(files, entries=[one for one in files.entries if not is_kept(one.name)])


def _is_doubtful(entry: Entry) -> bool:
    """Whether a file is malformed, or is a unit's drop-in, which no command writes and nothing can check."""
    try:
        if entry.name.endswith((".toml", "/server.json")):
            text = (entry.content or b"").decode("utf-8-sig")
            tomllib.loads(text) if entry.name.endswith(".toml") else json.loads(text)
    except ValueError:
        return True
    return entry.name.endswith(".conf")


def _overlaid(old: Files, new: Files, notices: list[Notice]) -> dict[str, Entry]:
    entries = {one.name: one for one in old.entries if not one.name.startswith(_REPLACED_WHOLE)}
    of_the_data = (_VOTERS, _CONTEXTS) if new.node_addresses() - old.node_addresses() else (_VOTERS,)
    for one in (one for one in new.entries if one.name not in of_the_data):
        if one.name in entries and one.content != entries[one.name].content and _is_doubtful(one):
            entries[f"{one.name}.later"] = one._replace(name=f"{one.name}.later")
            text = f"{Path(new.root, one.name)} is as in the backup; its later version is beside it, ending in .later"
            notices.append(Notice("warning", text))
        else:
            entries[one.name] = one
    entries |= {one.name: one for one in old.entries if one.name in of_the_data}
    key, is_same_ca = entries.get(_CA_KEY), pem_blocks(old.content(_CA))[:1] == pem_blocks(new.content(_CA))[:1]
    if is_same_ca and not (key and (key.content or Path(new.root, _ETC, "pki", key.link).exists())):
        entries |= {one.name: one for one in old.entries if one.name == _CA_KEY and one.content}
    return entries
