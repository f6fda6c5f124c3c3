"""Combines a backup's files with a newer change set into the files that a restore writes. It does no I/O.

Taking the backup's files alone would admit the devices, readers and sites that were removed since. Taking the change
set alone fails in other ways. An operator also restores to undo a mistake, so the restore must not repeat a change that
deletes data. And a few files describe the core's data, which comes from the backup. So each kind of file has a rule:

    the CA's folder, and what the services have learned   only the change set's files, so a deleted file stays deleted
    the CA's key                                          the backup's, if the change set lacks the key of the same CA
    the lists of nodes                                    the backup's
    a malformed settings file, or a unit's drop-in        the backup's, with the newer one beside it as NAME.later
    a service's settings                                  the newer ones, without a shorter retention or another node id
    any other file                                        the newer one, or the backup's if the change set lacks it

For example, a sink kept events for 90 days at the time of the backup. Afterwards the operator removed the site plant-7,
gave the sink another password, and set its retention to 7 days. The restored server has no plant-7. Its sink has the
new password and keeps events for 90 days, and the restore prints the command that sets 7 days again.
"""

import json
import math
import tomllib
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from tidegate_admin.install.installation import Installation
from tidegate_admin.install.server.layout import LEARNED_STATE, ServerLayout
from tidegate_admin.notices import Notice
from tidegate_admin.recovery.backup import not_repeated
from tidegate_admin.recovery.backup.change_sets import (
    CA,
    CA_KEY,
    CONTEXTS,
    ETC,
    SETTINGS_ENCODING,
    ChangeSet,
    Choice,
    other_nodes,
)
from tidegate_admin.recovery.backup.folder import Entry
from tidegate_admin.recovery.backup.revisions import LostRevision
from tidegate_admin.settings.quantities import in_numbers
from tidegate_runtime.hints import as_root
from tidegate_runtime.tls.certificates import pem_blocks
from tidegate_runtime.toml_text import with_values
from tidegate_wire.errors import TidegateError
lazy from tidegate_core.cluster.metadata.restored import settings_keeping_data

_REPLACED_WHOLE: Final = (f"{ETC}/pki/", *(f"var/lib/tidegate/{name}/" for name in LEARNED_STATE))
"""A file that was deleted from these folders stays deleted."""
_SETTINGS_FILES: Final = (".toml", "/server.json", ".conf")
_VOTERS: Final = "var/lib/tidegate/core-tls/voters.json"
_SETTINGS_OF_THE_DATA: Final = ("node_id", "voters")
_ESSENTIAL: Final = ("core", "bridge")
"""A restore never leaves these out. An operator may have uninstalled them to move the server to another machine."""

_UNDOES_ROLLBACK: Final = Notice(
    "warning",
    "the accounts and settings are those from before the rollback; repeat any change that you have made since, above "
    "all the removal of a device, reader or site",
)
_OF_EARLIER_VERSION: Final = Notice(
    "warning",
    "an earlier version has kept the changes since the backup, so repeat any change to mappings and mutes, "
    "and any installation or removal of a service",
)
_HAS_LATEST: Final = "{file} has its latest changes; the version before them ends in .earlier"
_AS_IN_BACKUP: Final = "{file} is as in the backup; its later version is beside it, ending in .later"
_REMOVAL: Final = "the removal of tidegate-{name}; to repeat it, run `{command}`"
_SHORTER_RETENTION: Final = "the shorter retention of tidegate-{name}; to repeat it, run `{command} {options}`"
_SHORTER_DEFAULT: Final = (
    "the shorter default retention of streams; to repeat it, write topic_defaults = {{{setting}}} into {file}, "
    "and run `{command}`"
)


@dataclass(slots=True, kw_only=True)
class Combined:
    """What a restore writes to the machine."""

    entries: list[Entry]
    services: list[str]
    """The services to install, in the order in which they start."""
    earlier_settings: dict[str, str | None] = field(default_factory=dict)
    """The backup's settings of each service that gets newer ones, or None if the service is new."""
    not_repeated: list[str]
    """The newer changes that are left out because they delete or skip data, each with its command."""
    time_ms: int
    """The changes up to this time are included."""
    new_nodes: set[str]
    """The addresses of the nodes that have joined after the backup."""
    notices: list[Notice]
    highest_revision: int
    undoes_rollback: bool
    still_lost: LostRevision | None
    """These three are those of the `Choice`."""


def combine(
    layout: ServerLayout,
    base: ChangeSet,
    choice: Choice,
    exists: Callable[[Path], bool],
    *,
    staying_services: Sequence[str] | None = None,
) -> Combined:
    """Apply the rules above to the backup's files and the chosen change set. Both have the paths of `layout`.

    `exists` says whether the machine has a file. A server that has lost only its data passes its installed services as
    `staying_services`. It keeps its settings files, and it keeps those services if they include the core.
    """
    old, new = base, choice.files
    new_nodes = other_nodes(new) - other_nodes(old)
    if staying_services is not None:
        old, new = (_without_own_settings(layout, files, exists) for files in (old, new))
    entries, warnings = _overlaid(old, new)
    has_key = (key := entries.get(CA_KEY)) and (key.content or exists((layout.root / CA_KEY).parent / key.link))
    if not has_key and pem_blocks(old.content(CA))[:1] == pem_blocks(new.content(CA))[:1]:
        entries |= {entry.name: entry for entry in old.entries if entry.name == CA_KEY and entry.content}
    essential = [name for name in _ESSENTIAL if name in (*old.services, *new.services)]
    command_log = f"{ETC}/{not_repeated.NAME}"
    combined = Combined(
        entries=[],
        services=list(dict.fromkeys([*essential, *(new.services or old.services)])),
        not_repeated=not_repeated.commands_between(old.content(command_log), new.content(command_log)),
        time_ms=new.time_ms,
        new_nodes=new_nodes,
        notices=[_UNDOES_ROLLBACK, *warnings] if choice.undoes_rollback else warnings,
        highest_revision=choice.highest_revision,
        undoes_rollback=choice.undoes_rollback,
        still_lost=choice.still_lost,
    )
    if not new.services:
        combined.notices.append(_OF_EARLIER_VERSION)
    for name in combined.services:
        if name not in old.services:
            combined.earlier_settings[name] = None
        elif new.services and name not in new.services:
            combined.not_repeated.append(_REMOVAL.format(name=name, command=as_root(f"tidegate {name} uninstall")))
        _combine_settings(layout, name, old, entries, combined)
    combined.entries += entries.values()
    if staying_services and "core" in staying_services:
        combined.services = list(staying_services)
    return combined


def _without_own_settings(layout: ServerLayout, files: ChangeSet, exists: Callable[[Path], bool]) -> ChangeSet:
    def stays(name: str) -> bool:
        return name.endswith(_SETTINGS_FILES) and not name.startswith(_REPLACED_WHOLE) and exists(layout.root / name)

    return replace(files, entries=[entry for entry in files.entries if not stays(entry.name)])


def _overlaid(old: ChangeSet, new: ChangeSet) -> tuple[dict[str, Entry], list[Notice]]:
    """Lay the newer files over the backup's. Return them by name, with a warning for each one that is set aside."""
    entries = {entry.name: entry for entry in old.entries if not entry.name.startswith(_REPLACED_WHOLE)}
    node_lists = (_VOTERS, CONTEXTS) if other_nodes(new) - other_nodes(old) else (_VOTERS,)
    warnings = []
    for entry in (entry for entry in new.entries if entry.name not in node_lists):
        if entry.name in entries and entry.content != entries[entry.name].content and _is_doubtful(entry):
            entries[f"{entry.name}.later"] = entry._replace(name=f"{entry.name}.later")
            warnings.append(Notice("warning", _AS_IN_BACKUP.format(file=Path(new.root, entry.name))))
        else:
            entries[entry.name] = entry
    return entries | {entry.name: entry for entry in old.entries if entry.name in node_lists}, warnings


def _is_doubtful(entry: Entry) -> bool:
    """Whether a file is malformed, or is a unit's drop-in, which no command writes and nothing can check."""
    content = entry.content or b""
    try:
        if entry.name.endswith(".toml"):
            tomllib.loads(content.decode(SETTINGS_ENCODING))
        elif entry.name.endswith("/server.json"):
            json.loads(content.decode(SETTINGS_ENCODING))
    except ValueError:
        return True
    return entry.name.endswith(".conf")


def _combine_settings(
    layout: ServerLayout, name: str, old: ChangeSet, entries: dict[str, Entry], combined: Combined
) -> None:
    """If a service's settings have changed, make them safe in `entries`, and keep the backup's to fall back on."""
    file = f"{ETC}/{name}.toml"
    earlier, entry = old.content(file), entries.get(file)
    if earlier and entry and entry.content and entry.content != earlier:
        earlier_text = earlier.decode(SETTINGS_ENCODING, "replace")
        combined.earlier_settings.setdefault(name, earlier_text)
        with suppress(TidegateError, ValueError):  # `install_newest` reports invalid settings
            text, lines = keeping_data(layout.installation(name), earlier_text, entry.content.decode(SETTINGS_ENCODING))
            entries[file] = entry._replace(content=text.encode())
            entries[f"{file}.earlier"] = Entry(f"{file}.earlier", 0o600, earlier)
            combined.not_repeated += lines
            combined.notices.append(Notice("note", _HAS_LATEST.format(file=layout.root / file)))


def keeping_data(service: Installation, earlier: str, later: str) -> tuple[str, list[str]]:
    """Return the later settings without the changes that would delete data, and a line about each such change.

    The files that the settings name need not exist yet. Raises `TidegateError` or `ValueError` for invalid settings.
    """
    old, new = in_numbers(tomllib.loads(earlier)), in_numbers(tomllib.loads(later))
    reverted: dict[str, Any] = {name: old.get(name) for name in _SETTINGS_OF_THE_DATA if old.get(name) != new.get(name)}
    lines, command = [], service.name.install_command
    retentions = (name for name in new if name.endswith("_retention_days"))
    if shorter := [name for name in retentions if float(new[name]) < float(old.get(name, math.inf))]:
        reverted |= {name: old.get(name) for name in shorter}
        options = " ".join(f"--set {name}={float(new[name]):g}" for name in shorter)
        lines.append(_SHORTER_RETENTION.format(name=service.name, command=command, options=options))
    old_defaults, new_defaults = _topic_defaults(old), _topic_defaults(new)
    if old_defaults != new_defaults and (safe := settings_keeping_data(old_defaults, new_defaults, {})) != new_defaults:
        reverted["topic_defaults"] = safe or None
        setting = ", ".join(f'"{key}" = "{value}"' for key, value in new_defaults.items())
        lines.append(_SHORTER_DEFAULT.format(setting=setting, file=service.config, command=command))
    return with_values(later, reverted) if reverted else later, lines


def _topic_defaults(settings: dict[str, Any]) -> dict[str, str]:
    return {key: str(value) for key, value in settings.get("topic_defaults", {}).items()}
