"""Implements `tidegate server backup` and `tidegate server restore`."""

import shlex
import signal
import time
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from tidegate_cli.commands.failures import say
from tidegate_cli.commands.kept_changes import Keeping
from tidegate_cli.commands.machine import SYSTEM, Root, prepare_root
from tidegate_cli.commands.notices import show_notices
from tidegate_cli.commands.resends import RESTORE_WAIT_S, RestoreWait, follow_resends, show_revoked_sites
from tidegate_cli.commands.server_growth import show_progress
from tidegate_runtime.hints import as_root, backup_command, no_service_manager
from tidegate_wire.errors import ConfigError, UnreachableError
lazy from tidegate_admin.install import systemd
lazy from tidegate_admin.install.containers.requests import Containers
lazy from tidegate_admin.install.server.layout import ServerLayout
lazy from tidegate_admin.install.service_manager import is_in_containers
lazy from tidegate_admin.recovery.backup.changes import check_share_answers, keep_changes
lazy from tidegate_admin.recovery.backup.database.dumps import dumps_for
lazy from tidegate_admin.recovery.backup.database.restoring import restore_databases
lazy from tidegate_admin.recovery.backup.drill.running import run_drill
lazy from tidegate_admin.recovery.backup.folder import ServerBackup, find_backup
lazy from tidegate_admin.recovery.backup.history import notices_about_choice
lazy from tidegate_admin.recovery.backup.last import LastBackup
lazy from tidegate_admin.recovery.backup.later import check_key_opens, own_key_files
lazy from tidegate_admin.recovery.backup.making import back_up_server
lazy from tidegate_admin.recovery.backup.restoring import Restored, restore_server
lazy from tidegate_admin.recovery.backup.schedule import Schedule
lazy from tidegate_admin.recovery.backup.takeover import settle
lazy from tidegate_admin.recovery.lost_data import remembered_cluster_id
lazy from tidegate_admin.units import size, span, utc

_CHANGES_TIMEOUT_S: Final = 10.0

BACKUP_HELP = """\b
Examples:
  # Needs an installed gateway, and the backups' folder:
  {daily_backup}
  {backup} --keep 3 --without-ca-key

Copy everything that this server needs into a new folder inside FOLDER: the settings, the CA's folder, the current
certificates, the sinks' logins, the core node's data, and the sinks' PostgreSQL databases on this machine. The services
keep running. The backup is read back and verified, and only root can read it. Older backups are deleted only after
that. Backups of another cluster, or from before a rollback of this server, are never deleted. A database that is left
out gives a warning, here and in `tidegate status`.
"""

CHANGES_HELP = """\b
Examples:
  # Needs an installed gateway that has a backup:
  {sudo}tidegate server backup-changes

Write the current accounts, sites, settings, mappings and streams into the last backup, so that a restore undoes no
change. Every command on the server does this by itself. For changes that come from elsewhere, such as a site that
joins, `server backup --daily` installs a timer that runs this every minute. Without systemd, run it from cron.
"""

RESTORE_HELP = """\b
Examples:
  # Needs a backup from `tidegate server backup`:
  {restore}
  {drill}
  # Needs a backup of a server with a PostgreSQL sink:
  {restore} --only-database --replace
  # Needs a backup that was made with --without-ca-key, and that key:
  {restore} --ca-key /mnt/usb/authority.key

Make this machine the server that was backed up, from the newest backup in FOLDER or from the one that you name. The
machine needs the old server's DNS name or IP address, and the old server must stay off. The command starts the
services, and restores a PostgreSQL database that was on the server. Sites, readers and sinks reconnect by themselves.

--drill rehearses this on any machine, in a temporary folder and without a network. It changes nothing.

The sites resend the events that the backup lacks. The command waits for that, and prints how many events came back and
which are missing. The exit code only tells whether the server works. `tidegate status --check` also covers the events.
"""


def _folder_argument(text: str) -> Any:
    """The usual parser of a path reads its status, and would wait for ever on a share that hangs."""
    return typer.Argument(help=text, parser=Path, metavar="FOLDER", show_default=False)


@Keeping(catches_up=True)
def back_up(
    context: typer.Context,
    folder: Annotated[Path, _folder_argument("The folder for the backups, on another disk.")],
    *,
    daily: Annotated[bool, typer.Option("--daily", help="Also install a timer that repeats this every night.")] = False,
    keep: Annotated[int, typer.Option(min=1, help="How many backups of this server to keep in the folder.")] = 7,
    without_ca_key: Annotated[
        bool, typer.Option("--without-ca-key", help="Leave out the CA's key, and encrypt the other keys with it.")
    ] = False,
    use_own_accounts: Annotated[
        bool, typer.Option("--use-own-accounts", help="After a rollback, give up the backup's newer accounts.")
    ] = False,
    take_over: Annotated[
        bool, typer.Option("--take-over", help="After a restore, use the old server's folder before a site connects.")
    ] = False,
    root: Root = SYSTEM,
) -> None:
    """Back up this server."""
    layout, folder = ServerLayout(prepare_root(context, root)), folder.absolute()
    check_share_answers(layout, folder)
    made = back_up_server(
        layout,
        folder,
        keep=keep,
        with_ca_key=not without_ca_key,
        daily=daily,
        use_own_accounts=use_own_accounts,
        take_over=take_over,
    )
    show_notices(made.notices)
    key = "with the CA's key" if made.backup.manifest.has_ca_key else "without the CA's key"
    key += ", which a restore needs to decrypt the other keys" if made.backup.manifest.is_encrypted else ""
    state = "readable, but of another cluster than the earlier backups" if made.is_doubtful else "verified"
    say(f"{made.backup.path}: {size(made.size_bytes)}, {state}, {key}")
    for dump in made.dumps:
        say(f"it includes the PostgreSQL database {dump.record.name}, in {size(dump.record.size_bytes)}")
    for path in made.deleted:
        say(f"deleted {path}, because --keep is {keep}")
    if daily:
        schedule = Schedule(layout.root)
        if systemd.is_booted(layout.root):
            say(f"{schedule.timer.name} repeats this every night, and keeps {keep} backups")
        elif is_in_containers(layout.root):
            say(f"the container admin repeats this every night, and keeps {keep} backups")
        else:
            say(f"{no_service_manager()}, so {schedule.timer} is written but not started; use cron instead")


@Keeping(afterwards=False)
def back_up_changes(context: typer.Context, *, root: Root = SYSTEM) -> None:
    """Keep this server's changes with its last backup."""
    layout = ServerLayout(prepare_root(context, root))
    if not LastBackup.read(layout.etc).path:
        raise ConfigError("this server has no backup yet", hint=f"run `{backup_command(daily=True)}`")
    if notices := keep_changes(layout, probe=True, timeout_s=_CHANGES_TIMEOUT_S):
        raise UnreachableError("\n".join(notice.text for notice in notices))


@Keeping(afterwards=False)  # a check or a failed restore must not write into a backup
def restore(
    context: typer.Context,
    folder: Annotated[Path, _folder_argument("The folder of the backups, or one of them.")],
    *,
    check: Annotated[bool, typer.Option("--check", help="Verify the backup, and change nothing.")] = False,
    drill: Annotated[
        bool, typer.Option("--drill", help="Rehearse the restore in isolation, and change nothing.")
    ] = False,
    without_database: Annotated[bool, typer.Option("--without-database", help="Leave PostgreSQL as it is.")] = False,
    only_database: Annotated[
        bool, typer.Option("--only-database", help="Restore only PostgreSQL, on a server that works.")
    ] = False,
    replace: Annotated[
        bool, typer.Option("--replace", help="Stop this machine's services, and set their settings and data aside.")
    ] = False,
    ca_key: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="The CA's key, which opens a backup that lacks it. It is linked, not copied."
        ),
    ] = None,
    without_later_nodes: Annotated[
        bool, typer.Option("--without-later-nodes", help="The nodes that joined after the backup are lost too.")
    ] = False,
    wait: RestoreWait = RESTORE_WAIT_S,
    root: Root = SYSTEM,
) -> None:
    """Restore a server."""
    if only_database and (without_database or drill):
        raise ConfigError("--only-database can't be combined with --without-database or --drill")
    layout = None if check or drill else ServerLayout(prepare_root(context, root))
    check_share_answers(ServerLayout(root.absolute()), folder.absolute(), only_reads=True)
    backup = find_backup(folder.absolute(), remembered_cluster_id(layout or ServerLayout(root)))
    manifest = backup.manifest
    say(f"{backup.path}: {manifest.host} at {manifest.moment}, with {', '.join(manifest.services)}")
    show_notices(notices_about_choice(backup))
    if layout is None:
        if drill:
            _drill(backup, ServerLayout(root.absolute()), ca_key, with_database=not without_database)
        else:
            _check(backup, ca_key, with_database=not without_database)
        return
    context.with_resource(Containers(layout.root).exclusively())
    if only_database:
        show_notices(restore_databases(layout, backup, replace=replace, on_progress=show_progress))
        return
    restored = restore_server(
        layout,
        backup,
        ca_key=ca_key,
        replace=replace,
        on_progress=show_progress,
        with_later_nodes=not without_later_nodes,
        with_database=not without_database,
    )
    show_restored(layout, backup, restored, wait)
    if standby := settle(layout):
        say(f"note: {'; '.join(standby.told())}")


def _check(backup: ServerBackup, ca_key: Path | None, *, with_database: bool) -> None:
    backup.check()
    if ca_key and backup.manifest.is_encrypted:
        check_key_opens(backup, ca_key)
        say(f"{ca_key} opens the encrypted keys")
    for dump in dumps_for(backup) if with_database else ():
        dump.check()
        say(f"{dump.path}: the PostgreSQL database {dump.record.name} at {dump.record.moment}")
    say("every file is intact" + ("" if backup.manifest.has_ca_key else "; the CA's key is not in this backup"))


def _drill(backup: ServerBackup, machine: ServerLayout, ca_key: Path | None, *, with_database: bool) -> None:
    keys = [] if ca_key else own_key_files(machine)
    if keys and backup.manifest.is_encrypted:
        say(f"note: the drill opens the backup with {keys[0]}; to test your copy of that key, add --ca-key FILE")
    began_s = time.monotonic()
    handlers = {one: signal.signal(one, signal.default_int_handler) for one in (signal.SIGTERM, signal.SIGHUP)}
    try:  # the drill's files include keys, so each of these signals has to let it clean up
        run_drill(backup, ca_key=ca_key, other_keys=keys, with_database=with_database, on_progress=show_progress)
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
    say(f"the drill has passed in {span(time.monotonic() - began_s)}; it has sent nothing, and its files are deleted")


def show_restored(layout: ServerLayout, backup: ServerBackup, restored: Restored, wait: float) -> None:
    """Print what came back and what is missing. Raises the first of the failures."""
    manifest = backup.manifest
    show_notices(restored.notices)
    for line in restored.offset_lines:
        say(f"note: {line.strip()}")
    for line in restored.missing:
        say(f"missing: {line}")
    for line in restored.not_repeated:
        say(f"not repeated: {line}")
    if not restored.missing:
        say("no event is missing, because the cluster on the other machines has them")
    if layout.pki.is_dir():
        moment = utc(restored.changes_ms, "%Y-%m-%d %H:%M:%S UTC")
        say(f"sites, devices, readers and streams are as they were at {moment}, the last change that is known")
        say("if you have removed a site, device or reader after that time, remove it again")
        if restored.awaits_resends:
            show_revoked_sites(layout.pki, manifest.time_ms)
    is_running = restored.services[0].is_managed and not restored.failures
    if restored.awaits_resends and not is_running:
        say(
            f"the backup lacks the events since {restored.since}; the sites resend those that they still have when "
            f"the services work, and `{as_root('tidegate status')}` shows what came back"
        )
    _conclude(restored.host, restored)
    if restored.awaits_resends and is_running:
        follow_resends(layout.root, wait)


def _conclude(host: str, restored: Restored) -> None:
    if restored.failures:
        first, *others = restored.failures
        first.args = ("\n".join([f"{host} is restored, but not everything works yet", str(first), *map(str, others)]),)
        raise first
    if restored.services[0].is_managed:
        say(f"{host} is restored; sites and readers reconnect by themselves")
        return
    say(f"{host} is restored; {no_service_manager()}, so start these, and then run `tidegate site sync`:")
    for service in restored.services:
        say(f"  {shlex.join(service.command)}")
