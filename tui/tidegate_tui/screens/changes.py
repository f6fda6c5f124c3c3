"""Runs the actions that change the cluster. Each needs `--write`, and a typed name as confirmation."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Final

from textual.binding import Binding
from textual.content import Content

from tidegate_admin import units
from tidegate_admin.observe.state.feed import TailFrom
from tidegate_admin.observe.state.model import GroupView, PartitionView
from tidegate_tui.dialogs import ChoiceDialog, CommandDialog, ConfirmDialog
from tidegate_tui.screens.base import MonitorScreen
from tidegate_tui.text import safe_text
from tidegate_wire.errors import TidegateError
from tidegate_wire.uplink.commands import ALL

SEND_COMMAND: Final = Binding("m", "command", "Send", tooltip="Send a command to a device (needs --write)")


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


async def _report(screen: MonitorScreen, change: Coroutine[object, object, str]) -> None:
    try:
        done = await change
    except TidegateError as error:
        screen.app.notify(safe_text(str(error)), title="Refused", severity="error", timeout=12, markup=False)
    else:
        screen.app.notify(safe_text(done), title="Done", timeout=12, markup=False)
