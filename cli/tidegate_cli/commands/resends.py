"""Implements `tidegate site resend`, and prints what the sites resend after `tidegate server restore`."""

import json
import time
from dataclasses import asdict
from functools import partial
from typing import Annotated, Final
lazy from pathlib import Path

import typer

from tidegate_admin.fleet.rollout.outcomes import Status
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_admin.units import number_of
from tidegate_cli.commands.durations import (
    DAY_S,
    duration_option,
)
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.rollouts import Channel, Wait, cluster_of, finished, sum_up
from tidegate_cli.commands.selection import AllSites, LabelsDir, SelectLabels, Sites, selection_of
from tidegate_cli.commands.terminal import printable
from tidegate_cli.commands.tls_options import Core, with_login
from tidegate_runtime.hints import as_root
from tidegate_runtime.signals import run_until_stopped
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError, UnreachableError
lazy from tidegate_admin.fleet.rollout.engine import Pace
lazy from tidegate_admin.fleet.sites.resend import SiteResend, resend_withheld
lazy from tidegate_admin.observe.state.finding import some
lazy from tidegate_admin.observe.state.model import RepairView
lazy from tidegate_admin.observe.state.resend_causes import unknown_sites, withheld_events
lazy from tidegate_admin.observe.state.resend_wait import wait_for_resends
lazy from tidegate_admin.observe.state.resends import missing_text, progress_text
lazy from tidegate_admin.trust.ca.revocations import memberships
lazy from tidegate_admin.trust.contexts.store import ContextFile

RESEND_HELP = """\b
Examples:
  # Needs sites that withhold events, as `tidegate status` reports:
  tidegate site resend plant-7
  tidegate site resend --all --stream events

Have sites resend the events that the core has lost and that they withhold, and print how many each will send. A site
withholds them after `tidegate stream delete`, and beyond a limit on a metered link. Otherwise it resends by itself.

The events keep their ids, and arrive after newer ones. So compacted streams are left out, unless you add
--replace-newer. A site that is offline gets the request when it reconnects. `tidegate status` shows the progress.
"""

RESTORE_WAIT_S: Final = 90.0
"""By default, an edge tries to reconnect at least every 30 s."""
RestoreWait = Annotated[
    float,
    duration_option("How long to wait for the sites to resend; 0 does not wait.", s_max=DAY_S),
]

_LINES_MAX: Final = 20
_PROGRESS_INTERVAL_S: Final = 5.0


@with_login
def resend(
    sites: Sites = None,
    *,
    streams: Annotated[
        list[str] | None, typer.Option("--stream", metavar="NAME", help="Only this stream. You can repeat it.")
    ] = None,
    replace_newer: Annotated[
        bool,
        typer.Option("--replace-newer", help="Also resend to compacted streams, where the events replace newer ones."),
    ] = False,
    labels: SelectLabels = None,
    everyone: AllSites = False,
    directory: LabelsDir = None,
    wait: Wait = 30,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object per site.")] = False,
    channel: Channel = "",
    core: Core,
    login: LoginOptions,
) -> None:
    """Have sites resend the events that they withhold."""
    if not all(streams or ()):
        raise ConfigError("--stream: the name is empty", hint="leave the option out to resend all streams")
    cluster, selection = cluster_of(core, login, channel), selection_of(sites, labels, directory, everyone=everyone)
    show = partial(_show_site, as_json=as_json)
    job = resend_withheld(cluster, selection, streams or (), Pace(wait), show, with_compacted=replace_newer)
    outcomes = finished(job, if_interrupted="the sites that have the request carry it out")
    if len(outcomes) > 1:
        sum_up(one.status for one in outcomes)
    if events := sum(sum(one.events.values()) for one in outcomes):
        say(f"{number_of(events, 'events')} will be resent; `tidegate status` shows the progress")
    statuses = {one.status for one in outcomes}
    if statuses & {Status.REFUSED, Status.FAILED}:
        raise RefusedError("not every site resends", hint="`tidegate site logs SITE` shows a site's log")
    if any(one.withheld for one in outcomes):
        raise RefusedError(
            "events of compacted streams are still withheld, because each would replace a newer event of its device",
            hint="to resend them anyway, add --replace-newer; to keep both, first set cleanup.policy=delete",
        )
    if wait and Status.NO_ANSWER in statuses:
        raise UnreachableError("not every site has answered", hint="the request stays valid; see `tidegate status`")


def _show_site(one: SiteResend, *, as_json: bool) -> None:
    if as_json:
        typer.echo(json.dumps(asdict(one)))
    elif one.status is not Status.ANSWERED:
        typer.echo(printable(f"{one.site}: {one.status}: {one.reason}"))
    else:
        parts = [
            f"{verb} {number_of(events, 'events')} of stream {name}"
            for verb, streams in (("resends", one.events), ("withholds", one.withheld))
            for name, events in streams.items()
        ]
        typer.echo(printable(f"{one.site}: {', '.join(parts) or 'withholds nothing'}"))


def show_revoked_sites(ca_dir: Path, backup_ms: int) -> None:
    """Name the sites that were revoked after the backup. Whatever happens, the restore stands."""
    try:
        names = sorted(name for name, site in memberships(ca_dir).items() if site.revoked_after(backup_ms))
    except (TidegateError, OSError) as error:
        say(f"warning: {error}")
        return
    if names:
        say(f"unknown: the events since the backup of sites that were revoked or removed after it: {some(names)}")


def follow_resends(root: Path, wait_s: float) -> None:
    """Wait for the sites of a restored server, and print what came back. Whatever happens, the restore stands."""
    shown, shown_s = "", 0.0

    def show_progress(repair: RepairView) -> None:
        nonlocal shown, shown_s
        text = progress_text(repair, _now_ms())
        if text != shown and time.monotonic() - shown_s >= _PROGRESS_INTERVAL_S:
            shown, shown_s = text, time.monotonic()
            say(f"so far: {text}")

    async def wait() -> list[RepairView | None]:
        saved = ContextFile.of_machine(root).read()
        if (context := saved.contexts.get(saved.current or "")) is None:
            raise ConfigError("this machine has no context for the gateway")
        say(f"waiting up to {wait_s:g} s for the sites to resend what the backup lacks; Ctrl-C only ends the waiting")
        login = LoginOptions(context.login).resolve()
        return [await wait_for_resends(context.core, login, wait_s, show_progress, ca_dir=context.ca_dir)]

    try:
        ended = run_until_stopped(wait()) if wait_s else None
    except TidegateError as error:
        say(f"warning: {error}")
        ended = None
    except KeyboardInterrupt:
        ended = None
    if ended and ended[0] is not None:
        _show_result(ended[0])
    else:
        say(f"it is not known yet which events are missing; {_goes_on()}")


def _show_result(repair: RepairView) -> None:
    say(progress_text(repair, _now_ms()))
    for loss in repair.missing[:_LINES_MAX]:
        say(printable(f"missing: {missing_text(loss)}"))
    if more := repair.missing[_LINES_MAX:]:
        say(f"missing: {number_of(len(more), 'more ranges')}, which `{as_root('tidegate status --all')}` lists")
    for finding in (*withheld_events(repair), *unknown_sites(repair, _now_ms())):
        say(printable(f"{finding.text} {finding.hint}"))
    if repair.waiting or repair.checked + len(repair.unchecked) < repair.sites:
        say(f"this is not final; {_goes_on()}")


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


def _goes_on() -> str:
    return f"the sites resend by themselves, and `{as_root('tidegate status')}` shows what came back"
