"""Implements `tidegate server restore`. If anything fails before the services start, the machine is left as it was."""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tidegate_admin.install.installation import Installation
from tidegate_admin.install.preflight import UNCHANGED, check_host, check_ports, listen_addresses
from tidegate_admin.install.rollback import Rollback
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.install.server.progress import OnProgress
from tidegate_admin.install.server.record import ServerRecord
from tidegate_admin.install.service_manager import is_in_containers, manager_of
from tidegate_admin.notices import Notice
from tidegate_admin.recovery.backup import unpacking
from tidegate_admin.recovery.backup.changes import keep_changes
from tidegate_admin.recovery.backup.combining import Combined
from tidegate_admin.recovery.backup.database.restoring import Databases
from tidegate_admin.recovery.backup.folder import Entry, ServerBackup
from tidegate_admin.recovery.backup.last import Coverage, KeptChanges, LastBackup, Standby, ca_digest
from tidegate_admin.recovery.backup.later import files_to_restore
from tidegate_admin.recovery.backup.later_settings import install_newest
from tidegate_admin.recovery.backup.overwriting import RestoredNode, revives_replaced_ca
from tidegate_admin.recovery.backup.schedule import Schedule
from tidegate_admin.recovery.backup.starting import Starter, listed, rotation_steps
from tidegate_admin.recovery.backup.takeover import await_sites, is_own_backup
from tidegate_admin.recovery.lost_data import lacks_only_data
from tidegate_admin.service_names import ServiceName
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.ca.rotation import FolderRotation
from tidegate_admin.trust.server.certificates import renew_expired
from tidegate_runtime.hints import as_root
from tidegate_runtime.tls.certificates import pem_blocks
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError
lazy from tidegate_admin.recovery.backup.node import restore_node
lazy from tidegate_admin.recovery.node_backup import Backup


@dataclass(slots=True, kw_only=True)
class Restored:
    """A restored server."""

    host: str
    """The server's main name. Its backups may have an earlier one."""
    services: list[Installation]
    changes_ms: int
    """The accounts, readers and sites are as they were at this time."""
    since: str
    """The start of the period that the data lacks, in words."""
    missing: list[str] = field(default_factory=list)
    """What the gateway had and no longer has. If it is empty, no event is missing."""
    not_repeated: list[str] = field(default_factory=list)
    """The later changes that would delete or skip data, each with the command that repeats it."""
    offset_lines: list[str] = field(default_factory=list)
    """Where readers of offset ranges continue."""
    awaits_resends: bool = False
    """Whether the core lacks the events since the backup, which the sites then resend."""
    notices: list[Notice] = field(default_factory=list)
    failures: list[TidegateError] = field(default_factory=list)
    """Why restored services don't work."""
    loaded_sinks: Sequence[str] = ()
    """The sinks whose database was restored."""
    is_self_contained: bool = False
    """Whether the server's node is the gateway's whole cluster."""


def restore_server(
    layout: ServerLayout,
    backup: ServerBackup,
    *,
    ca_key: Path | None,
    replace: bool,
    on_progress: OnProgress,
    with_later_nodes: bool = True,
    with_database: bool = True,
    adapted: Callable[[Combined], Combined] = lambda files: files,
    other_keys: Sequence[Path] = (),
) -> Restored:
    """Restore a server, and start its services if they have a service manager.

    With `replace`, the machine's settings and data are set aside. A server that has lost only its data needs no
    `replace`, and keeps its settings. `ca_key` opens the encrypted files, and is linked into the CA's folder.
    A drill has the files `adapted`, and may open them with `other_keys`, which are not linked.

    Raises:
        TidegateError, OSError: nothing was restored.
    """
    manifest = backup.manifest
    keeps_settings = not replace and lacks_only_data(layout, backup)
    replace = replace or keeps_settings
    is_used = (
        any((layout.etc / f"{name}.toml").exists() for name in ("core", "bridge")) or CaFolder(layout.pki).has_files
    )
    if is_used and not replace:
        raise RefusedError(
            f"this machine already has a gateway's files in {layout.etc}, perhaps newer than the backup; {UNCHANGED}",
            hint="--replace stops the services and sets their files aside, and so also repeats an interrupted restore",
        )
    backup.check()
    has_served = is_own_backup(layout, backup.path)
    key_files = [ca_key] if ca_key else other_keys
    combined = adapted(files_to_restore(layout, backup, keeps_settings=keeps_settings, key_files=key_files))
    own_key = CaFolder(layout.pki).ca.key
    entries = [file for file in combined.entries if not (ca_key and file.link and layout.root / file.name == own_key)]
    _check_ca(layout, entries)
    schedule = Schedule(layout.root)
    daily = next((entry for entry in entries if layout.root / entry.name == schedule.service), None)
    restored = Restored(
        host=manifest.host,
        services=[layout.installation(name) for name in combined.services],
        changes_ms=combined.time_ms,
        since="the snapshot" if manifest.forgotten_order else manifest.moment,
        notices=combined.notices,
    )
    unit = "" if daily is None else (daily.content or b"").decode()
    with Rollback() as rollback:
        if replace:
            for name in reversed(layout.installed()):
                rollback.stop(layout.installation(name))
                if name not in combined.services:
                    text = f"tidegate-{name} is stopped, because the backup does not have it; run "
                    text += f"`{ServiceName.parse(name).install_command}`, or `uninstall`"
                    restored.notices.append(Notice("warning", text))
        files = [entry for entry in entries if entry is not daily]
        restored.notices += _restore_files(layout, backup, files, ca_key, rollback)
        if renamed := ServerRecord.of_renamed(layout.record):
            restored.host = renamed.hosts[0]
        _install(layout, restored.host, combined, restored, rollback)
        databases = Databases.planned(layout, backup) if with_database else Databases()
        node = None
        if copy := backup.node_copy():
            unpacking.state_directory(layout.root, "core", rollback)
            if warning := Backup(backup.path).clock_warning():
                restored.notices.append(Notice("warning", warning))
            joined = sorted(combined.new_nodes | unpacking.read_amendment(unpacking.LATER_NODES, backup))
            node = restore_node(
                layout.installation("core"),
                backup,
                copy,
                rollback,
                joined_since=joined if with_later_nodes else [],
                replace=replace,
                undoes_rollback=combined.undoes_rollback,
            )
    KeptChanges(issued=[combined.highest_revision], forgotten=combined.still_lost).write(layout.etc)
    _record_backup(layout, backup, node, is_daily=schedule.writes_to(unit, backup.path.parent), has_served=has_served)
    restored.missing = _missing(layout, restored.since, node)
    restored.not_repeated = [*combined.not_repeated, *(node.not_repeated if node else ())]
    restored.awaits_resends = node is not None and _is_gateways_cluster(layout) and not node.is_replicated
    restored.offset_lines = node.offset_lines if node is not None and _is_gateways_cluster(layout) else []
    restored.is_self_contained = restored.awaits_resends and not (node and node.waits_for)
    _bring_up(Starter(layout, restored.host, node, on_progress), restored, databases, unit)
    return restored


def _bring_up(starter: Starter, restored: Restored, databases: Databases, daily_unit: str) -> None:
    """Start the gateway before the databases are loaded, which can take hours, and their sinks afterwards."""
    waiting, names = databases.waiting_sinks, [str(service.name) for service in restored.services]
    restored.failures += starter.start(name for name in names if name not in waiting)
    if daily_unit:
        try:
            Schedule(starter.layout.root).install(daily_unit)
        except TidegateError as error:
            restored.failures.append(error)
    restored.failures += databases.load(starter.on_progress)
    restored.loaded_sinks = [name for name in waiting if name not in databases.waiting_sinks]
    restored.failures += starter.start(filter(starter.layout.has_service, restored.loaded_sinks))
    restored.notices += [*starter.notices, *databases.notices, *keep_changes(starter.layout, probe=True)]


def _record_backup(
    layout: ServerLayout, backup: ServerBackup, node: RestoredNode | None, *, is_daily: bool, has_served: bool
) -> None:
    """Make the backup this server's last one. A machine that was not the server before writes nothing to it yet."""
    standby = None
    if not has_served:
        has_bridge = layout.has_service("bridge")
        rejoins_cluster = node is not None and (node.is_replicated or bool(node.waits_for and not has_bridge))
        standby = Standby(str(backup.path), time.time_ns() // 1_000_000, rejoins_cluster)
        await_sites(layout)
    last = LastBackup(databases=dict.fromkeys(backup.manifest.dumped_sinks, Coverage()), standby=standby)
    last.followed_by(backup.path, backup.manifest.time_ms, ca_digest(layout.etc), is_daily=is_daily).write(layout.etc)


def _check_ca(layout: ServerLayout, entries: Sequence[Entry]) -> None:
    folder, contents = CaFolder(layout.pki), {layout.root / entry.name: entry.content for entry in entries}
    if revives_replaced_ca(pem_blocks(contents.get(folder.ca.certificate) or b""), rotation_steps(layout)):
        raise RefusedError(
            "the backup is from before this gateway's CA was replaced, so a restore would trust the old CA again "
            f"and lock out every site that has the new one; {UNCHANGED}",
            hint=f"restore a newer backup; to give up the new CA, move {folder.rotations} away first",
        )


def _restore_files(
    layout: ServerLayout,
    backup: ServerBackup,
    entries: Sequence[Entry],
    ca_key: Path | None,
    rollback: Rollback,
) -> list[Notice]:
    notices = []
    records, own_key = unpacking.later_records(layout, backup), CaFolder(layout.pki).ca.key
    if CaFolder(layout.pki).has_files or set(layout.etc.glob("*")) - {layout.pki}:
        rollback.protect(record := LastBackup.file(layout.etc))
        record.unlink(missing_ok=True)  # if the restore is interrupted, these files must not count as the newest
        aside = unpacking.set_aside(layout, entries, rollback)
        notices.append(Notice("note", f"the files that were in {layout.etc} are now in {aside}"))
    unpacking.unpack(layout.root, entries, rollback)
    if ca_key is not None and layout.pki.is_dir() and not own_key.exists():
        if not ca_key.is_file():
            raise ConfigError(f"--ca-key: {ca_key} is not a lasting file; {UNCHANGED}")
        own_key.unlink(missing_ok=True)
        rollback.protect(own_key)
        own_key.symlink_to(ca_key.absolute())
        FolderRotation(layout.pki).check_key()
    records += (line for file in layout.bridge_site_lists() for line in file.read_bytes().splitlines())
    unpacking.add_records(layout, records)
    unpacking.add_sites(layout, backup, rollback)
    if lost := unpacking.lost_revocations(layout, records):
        text = f"a CA that this backup lacks has revoked {', '.join(sorted(lost))}; they can connect until you run "
        notices.append(Notice("warning", text + f"`{as_root('tidegate site revoke NAME')}` for each"))
    if (steps := rotation_steps(layout)) and steps[-1].introduces:
        text = "a CA rotation was under way, so both CAs are trusted; if you had retired the old "
        notices.append(Notice("warning", text + f"one, run `{as_root('tidegate pki rotate --retire')}` again"))
    return notices


def _install(layout: ServerLayout, host: str, combined: Combined, restored: Restored, rollback: Rollback) -> None:
    """Write the units, after checking that this machine can take the server's place."""
    restored.notices += renew_expired(layout, rollback)
    is_of_containers = ServerRecord.of_containers(layout.record) is not None
    if is_of_containers != is_in_containers(layout.root) and manager_of(layout.root):
        kind = "containers" if is_of_containers else "the packages"
        raise RefusedError(
            f"the backup is of a gateway that was installed with {kind}, and has their addresses; {UNCHANGED}",
            hint=f"restore it with {kind}",
        )

    def install(service: Installation, text: str) -> None:
        check_ports(service, text)
        if not is_of_containers and (listen := listen_addresses(service, text).get("listen")):
            try:
                check_host(host, listen.port)
            except ConfigError as error:
                error.hint = f"sites know the server as {host}, so give this machine that name or address; {error.hint}"
                error.hint += "; to rehearse a restore, add --drill instead"
                raise
        rollback.install(service, text)

    restored.notices += install_newest(restored.services, combined.earlier_settings, install, rollback)


def _missing(layout: ServerLayout, moment: str, node: RestoredNode | None) -> list[str]:
    period = f"between {moment} and the loss of the server"
    lines = []
    if node is not None and _is_gateways_cluster(layout):
        if not node.is_replicated:
            unless = f", unless node {listed(node.waits_for)} still has them" if node.waits_for else ""
            lines.append(
                f"consumer offsets, commands for devices, and other producers' records {period}{unless}; "
                "repeat a `tidegate group reset` or a `tidegate command send` that you still need"
            )
        elif node.only_here:
            since = "" if node.is_empty else f" {period}"
            lines.append(f"the events that only this node stored{since}, in {', '.join(node.only_here)}")
    return lines


def _is_gateways_cluster(layout: ServerLayout) -> bool:
    """Whether the server's node holds the events. It does not if the bridge writes to Apache Kafka."""
    return not (layout.has_service("bridge") and dict(layout.installation("bridge").settings())["client_properties"])
