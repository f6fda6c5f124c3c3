"""Runs the actions that change the cluster. Each needs `--write`, and a typed name as confirmation."""

from collections.abc import Coroutine
from typing import Final

from textual.binding import Binding
from textual.content import Content

from tidegate.alarms import Alarm
from tidegate_admin import units
from tidegate_admin.observe.state.feed import TailFrom
from tidegate_admin.observe.state.model import GroupView, PartitionView
from tidegate_runtime.writes import writes_noted
from tidegate_tui.dialogs import ChoiceDialog, CommandDialog, ConfirmDialog, MuteDialog
from tidegate_tui.operations import Operations
from tidegate_tui.screens.base import MonitorScreen
from tidegate_tui.screens.site_log import SiteLogScreen
from tidegate_tui.text import safe_text
from tidegate_wire.errors import ConfigError, TidegateError, UnreachableError
from tidegate_wire.uplink.commands import ALL

SEND_COMMAND: Final = Binding("m", "command", "Send", tooltip="Send a command to a device (needs --write)")
SITE_KEYS: Final = (
    Binding("l", "log", "Log", tooltip="Read the log of the site's edge (needs --write)"),
    Binding("r", "restart", "Restart", tooltip="Restart the site's edge (needs --write)"),
)
_NOTICE_CHARS_MAX: Final = 600


def ask_to_command(screen: MonitorScreen, edge: str = "", device: str = "") -> None:
    """Send a command after confirmation. `edge` and `device` are the proposed recipients."""
    if _may_write(screen, "send a command"):
        screen.app.run_worker(_command(screen, edge, device), group="change")


def ask_to_reset(screen: MonitorScreen, group: GroupView) -> None:
    """Have a group read a stream from its start or its end, after asking."""
    if not _may_write(screen, f"reset the offsets of group {safe_text(group.name, 60)}"):
        return
    if group.members:
        screen.refuse(
            f"Group {safe_text(group.name, 60)} has {units.number_of(len(group.members), 'members')}. "
            "Stop its consumers first. Offsets can be reset only while the group is empty."
        )
        return
    screen.app.run_worker(_reset(screen, group), group="change", exclusive=True)


def ask_to_move_leader(screen: MonitorScreen, partition: PartitionView) -> None:
    """Move a partition's leadership to another in-sync node, after confirmation."""
    name = f"{partition.stream}-{partition.partition}"
    if not _may_write(screen, f"move the leader of {safe_text(name, 60)}"):
        return
    others = [node for node in partition.in_sync if node != partition.leader]
    if not others:
        screen.refuse(f"No other replica of {safe_text(name, 60)} is in sync, so the leader can't move.")
        return
    screen.app.run_worker(_move_leader(screen, partition, others), group="change", exclusive=True)


def ask_to_mute(screen: MonitorScreen, alarm: Alarm | None, *, unmute: bool = False) -> None:
    """Mute or unmute an alarm's sensor after confirmation, or its whole site if the alarm has no sensor."""
    if (operations := _operations(screen, f"{'unmute' if unmute else 'mute'} an alarm")) is None:
        return
    if alarm is None or not alarm.site:
        screen.refuse("Select an alarm of a site. An alarm about the servers can't be muted.")
    else:
        screen.app.run_worker((_unmute if unmute else _mute)(screen, operations, alarm), group="operation")


def ask_to_restart(screen: MonitorScreen, site: str | None) -> None:
    """Restart a site's edge after confirmation."""
    if (operations := _operations(screen, "restart a site's edge")) and site:
        screen.app.run_worker(_restart(screen, operations, site), group="operation")


def open_log(screen: MonitorScreen, site: str | None) -> None:
    """Show the log of a site's edge. The request is a command to the edge, and so a change of the cluster."""
    if (operations := _operations(screen, "ask a site for its log")) and site:
        screen.app.push_screen(SiteLogScreen(screen.context, operations, site))


def _operations(screen: MonitorScreen, what: str) -> Operations | None:
    return screen.context.operations if _may_write(screen, what) else None


def _may_write(screen: MonitorScreen, what: str) -> bool:
    if screen.context.write:
        return True
    screen.refuse(f"This monitor is read-only. To {what}, start it with --write.")
    return False


async def _command(screen: MonitorScreen, edge: str, device: str) -> None:
    draft = await screen.app.push_screen_wait(
        CommandDialog({one.name for one in screen.context.feed.snapshot.edges}, edge, device)
    )
    if draft is None:
        return
    payload = draft.payload.decode()
    who, name = ("Every device", draft.edge) if draft.device == ALL else (f"Device {draft.device}", draft.device)
    what = (
        f"{safe_text(who)} at {draft.edge} will get {safe_text(payload)}\n"
        f"The command expires after {units.span(draft.expires_s)}. It can't be cancelled here."
    )
    if await screen.app.push_screen_wait(ConfirmDialog("Send a command", what, name)):
        await _report(screen, screen.context.feed.send_command(draft.edge, draft.device, payload, draft.expires_s))


async def _reset(screen: MonitorScreen, group: GroupView) -> None:
    streams = sorted({partition.stream for partition in group.partitions})
    choices = [(stream, to) for stream in streams for to in TailFrom]
    if not choices:
        screen.refuse(f"Group {safe_text(group.name, 60)} has no offsets to reset.")
        return
    words = {
        TailFrom.EARLIEST: "start: it reads every event again",
        TailFrom.LATEST: "end: it skips what it has not read",
    }
    chosen = await screen.app.push_screen_wait(
        ChoiceDialog(
            "Reset offsets",
            [Content(f"{safe_text(stream, 60)} to its {words[to]}") for stream, to in choices],
            "You will be asked to confirm.",
        )
    )
    if chosen is None:
        return
    stream, to = choices[chosen]
    agreed = await screen.app.push_screen_wait(
        ConfirmDialog(
            "Reset offsets",
            f"Group {safe_text(group.name, 60)} will read {safe_text(stream, 60)} from its {words[to]}.",
            group.name,
        )
    )
    if agreed:
        await _report(screen, screen.context.feed.reset_offsets(group.name, stream, to))


async def _move_leader(screen: MonitorScreen, partition: PartitionView, others: list[int]) -> None:
    name = f"{partition.stream}-{partition.partition}"
    chosen = await screen.app.push_screen_wait(
        ChoiceDialog(
            f"New leader of {safe_text(name, 40)}",
            [Content(f"node {node}") for node in others],
            f"Current leader: {'none' if partition.leader is None else f'node {partition.leader}'}. "
            "You will be asked to confirm.",
        )
    )
    if chosen is None:
        return
    agreed = await screen.app.push_screen_wait(
        ConfirmDialog(
            "Move the leader",
            f"Node {others[chosen]} will lead {safe_text(name, 60)}. Clients switch automatically.",
            name,
        )
    )
    if agreed:
        await _report(screen, screen.context.feed.move_leader(partition.stream, partition.partition, others[chosen]))


async def _mute(screen: MonitorScreen, operations: Operations, alarm: Alarm) -> None:
    name, until, reason, mistake, end = _target_name(alarm.site, alarm.display_name), "", "", "", ""
    while not end:
        if (answer := await screen.app.push_screen_wait(MuteDialog(name, reason, mistake))) is None:
            return
        until, reason = answer
        try:
            end = await operations.mute_end(until)
        except ConfigError as error:
            mistake = str(error).removeprefix("--until: ")
        except TidegateError as error:
            _show_error(screen, error)
            return
    what = (
        f"Nobody will be notified of any alarm of {safe_text(name)}.\nUntil: {safe_text(end)}\n"
        "Alarms are still recorded, and those that are open and unsent at the end are sent then."
    )
    if await screen.app.push_screen_wait(ConfirmDialog("Mute alarms", what, alarm.site)):
        await _report(screen, operations.mute(alarm.site, alarm.sensor or None, until, reason))


async def _unmute(screen: MonitorScreen, operations: Operations, alarm: Alarm) -> None:
    try:
        sensors = await operations.muted_sensors(alarm)
    except TidegateError as error:
        _show_error(screen, error)
        return
    if not sensors:
        screen.refuse("This alarm is not muted.")
        return
    sensors = [None] if None in sensors else sensors  # that ends every mute at the site
    names = " and ".join(_target_name(alarm.site, sensor) for sensor in sensors)
    what = f"Every mute of {safe_text(names)} will end. The alarms that are still open are sent."
    if await screen.app.push_screen_wait(ConfirmDialog("Unmute alarms", what, alarm.site)):
        for sensor in sensors:
            await _report(screen, operations.unmute(alarm.site, sensor))


def _target_name(site: str, sensor: str | None) -> str:
    return f"{sensor} at {site}" if sensor else f"the whole site {site}"


async def _restart(screen: MonitorScreen, operations: Operations, site: str) -> None:
    what = (
        f"The edge at {safe_text(site)} will restart. Its devices are without their broker for a few seconds.\n"
        "The backlog and the MQTT sessions are kept, and the machine does not reboot."
    )
    if await screen.app.push_screen_wait(ConfirmDialog("Restart the edge", what, site)):
        screen.app.notify(f"Waiting until the edge at {safe_text(site)} is back.", title="Restarting", markup=False)
        await _report(screen, operations.restart(site))


async def _report(screen: MonitorScreen, change: Coroutine[object, object, str]) -> None:
    """Make a change, and keep it with the server's backup. One that fails may have taken effect too."""
    app, operations = screen.app, screen.context.operations
    with writes_noted() as written:
        try:
            outcome: str | TidegateError = await change
        except TidegateError as error:
            outcome = error
    for notice in await operations.keep(written) if operations and written else ():
        app.notify(safe_text(notice.text, _NOTICE_CHARS_MAX), severity="warning", timeout=30, markup=False)
    if isinstance(outcome, TidegateError):
        _show_error(screen, outcome)
    else:
        app.notify(safe_text(outcome, _NOTICE_CHARS_MAX), title="Done", timeout=12, markup=False)


def _show_error(screen: MonitorScreen, error: TidegateError) -> None:
    text = "\n".join(safe_text(line, _NOTICE_CHARS_MAX) for line in (str(error), error.hint) if line)
    title = "No answer" if isinstance(error, UnreachableError) else "Refused"
    screen.app.notify(text, title=title, severity="error", timeout=12, markup=False)
