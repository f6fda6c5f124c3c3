"""Asking a running `tidegate dev` how it is, and ending it."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any, Final

from tidegate_cli.dev import control
from tidegate_cli.dev.control_socket import ask
from tidegate_cli.dev.data_dir import DataDir
from tidegate_cli.dev.errors import NotRunningError
from tidegate_cli.local.process_identity import end_all, wait_for_end

STOP_TIMEOUT_S: Final = 30.0
"""Each part may take five seconds, and there are four steps; what hangs longer is killed."""


async def status(data_dir: Path) -> dict[str, Any]:
    """What a running `tidegate dev` says of itself.

    Raises:
        NotRunningError: none runs.
    """
    return await ask(DataDir(data_dir).socket, control.Status())


async def stop(data_dir: Path) -> bool:
    """End the one that runs, and whatever an earlier one left; False if there was nothing to end."""
    directory = DataDir(data_dir)
    state = directory.state()
    if state is None:
        return False
    try:
        await ask(directory.socket, control.Stop())
    except NotRunningError:
        return bool(await asyncio.to_thread(end_all, state.parts.values()))
    assert state.supervisor is not None, "who answers is in the state file"
    await asyncio.to_thread(wait_for_end, state.supervisor, STOP_TIMEOUT_S)
    await asyncio.to_thread(end_all, [state.supervisor, *state.parts.values()])
    return True


def status_json(fields: dict[str, Any]) -> str:
    """As one JSON object."""
    return json.dumps(fields)


def status_text(fields: dict[str, Any]) -> str:
    """For people."""
    cut = "   (cut now)" if fields["uplink_cut"] else ""
    lines = [
        f"running for {_duration(fields['running_s'])}, process {fields['pid']}",
        "",
        f"MQTT    {fields['mqtt']}",
        f"uplink  {fields['uplink']}{cut}",
        f"Kafka   {fields['kafka']}   stream {fields['stream']}",
        f"data    {fields['data_dir']}",
        "",
        f"{'part':<10} {'state':<9} {'for':>9} {'pid':>8} {'restarts':>9}",
    ]
    for part in fields["parts"]:
        pid = "-" if part["pid"] is None else part["pid"]
        lines.append(
            f"{part['name']:<10} {part['state']:<9} {_duration(part['for_s']):>9} {pid:>8} {part['restarts']:>9}"
        )
    return "\n".join(lines)


def _duration(seconds: float) -> str:
    minutes, rest = divmod(int(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours} h {minutes} min" if hours else f"{minutes} min {rest} s" if minutes else f"{rest} s"
