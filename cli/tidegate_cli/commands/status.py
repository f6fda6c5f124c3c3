"""Implements `tidegate status`, which prints the state of the whole gateway on one screen."""

import json
from dataclasses import replace
from typing import Annotated, Final

import typer

from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands.confirmation import cluster_name
from tidegate_cli.commands.kept_changes import Keeping, probe_backups
from tidegate_cli.commands.tls_options import Core, ask_core, with_login
from tidegate_wire.errors import TidegateError, UnreachableError
lazy from tidegate.kafka_admin import KafkaAdmin
lazy from tidegate_admin.cluster.stream_catalog import ReturnedStreams, read_returned
lazy from tidegate_admin.cluster.weakened_promises import Tenancy, read_tenancy
lazy from tidegate_admin.install.containers.failure import setup_alerts
lazy from tidegate_admin.observe.state.alarm_notes import alarm_notes
lazy from tidegate_admin.observe.state.model import Snapshot
lazy from tidegate_admin.observe.state.once import take_snapshot
lazy from tidegate_admin.recovery.backup.report import backup_report
lazy from tidegate_admin.recovery.lost_data import cluster_alerts, diagnose
lazy from tidegate_cli import status_report
lazy from tidegate_runtime.gc_pacing import paced_collections
lazy from tidegate_wire import fleet_size

HELP = """\b
Examples:
  tidegate status
  tidegate status --all
  tidegate status --json | jq .attention

Print the state of the gateway on one screen: which sites are online, their backlogs, the lag of consumer groups, and
what needs attention, with the command that helps. A site's figures are those of its last status report. The backlog of
an offline site is an estimate. `tidegate tui` shows the same live. On the server, it also shows the last backup.
On your own Kafka, it lists each promise that the cluster's settings weaken.

The exit code is 0 if the cluster answered. With --check, it is 3 if anything needs attention.
"""

_OBJECTS_PER_SITE: Final = 40
"""All of them are needed until the command ends, so a garbage collection would find nothing."""

_ANSWER_S: Final = 5.0
"""The timeout for each request, so that a hung node does not delay the report about it for long."""


@Keeping(afterwards=False)
@with_login
def status(
    *,
    core: Core,
    everything: Annotated[bool, typer.Option("--all", help="List every site, group and problem.")] = False,
    check: Annotated[bool, typer.Option("--check", help="Exit with code 3 if anything needs attention.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
    login: LoginOptions,
) -> None:
    """Print the state of the gateway."""
    probe_backups(with_records=True)  # `backup_report` lists its warnings with all that needs attention
    ca_dir = login.context.ca_dir if login.context else None

    async def read(admin: KafkaAdmin) -> tuple[Snapshot, ReturnedStreams, list[str], Tenancy]:
        snapshot = await take_snapshot(admin, core=core, login=login.resolve(), ca_dir=ca_dir)
        returned = await read_returned(admin, snapshot.now_ms)
        return snapshot, returned, await alarm_notes(admin), await read_tenancy(admin)

    try:
        with paced_collections(young_objects_min=_OBJECTS_PER_SITE * fleet_size.SITES_MAX):
            snapshot, returned, of_alarms, tenancy = ask_core(core, login, read, _ANSWER_S)
    except TidegateError as error:
        if lost := diagnose(core, answers=False):
            raise UnreachableError(str(lost), hint=lost.hint) from error
        raise
    snapshot = replace(snapshot, alerts=(*cluster_alerts(core, snapshot.now_ms), *snapshot.alerts, *returned.alerts))
    if backup := backup_report(login.context):
        own = (*setup_alerts(snapshot.now_ms), *backup.alerts(snapshot.now_ms))
        snapshot = replace(snapshot, alerts=(*snapshot.alerts, *own))
    if as_json:
        said = {"notes": [*tenancy.notes, *returned.notes, *of_alarms], "weakened": tenancy.weakened}
        typer.echo(json.dumps(status_report.to_fields(snapshot, backup) | said))
    else:
        name = cluster_name(core, login)
        rows, notes = [("weakened", text) for text in tenancy.weakened], returned.notes
        rows += [("note", text) for text in (*tenancy.notes, *of_alarms)]
        typer.echo(status_report.to_text(snapshot, name, backup, everything=everything, notes=notes, of_cluster=rows))
    if check and snapshot.alerts:
        raise typer.Exit(UnreachableError.exit_code)
