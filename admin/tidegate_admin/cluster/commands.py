"""Explains why a command to devices, or its cancellation, has not had its effect."""

import asyncio
import glob
import json
from typing import Final

from tidegate_admin.fleet.sites.labels import nearest
from tidegate_runtime.hints import by_platform, restart
from tidegate_wire.errors import RefusedError, TidegateError, UnreachableError
from tidegate_wire.uplink.commands import ALL, RefusalCode, Status
lazy from tidegate.gateway import Gateway, Sent

HINTS_MAX: Final = 10
"""Only the first unknown edges get a hint, because finding a similar name is slow in a large fleet."""

_LOOK_UP_TIMEOUT_S: Final = 10.0


def not_fetched(sent: Sent) -> list[str]:
    """Return the edges that have not fetched the command."""
    return [edge for edge in sent.edges if edge not in sent.last or sent.last[edge].status is Status.EXPIRED]


async def unknown_edges(gateway: Gateway, sent: Sent) -> dict[str, str]:
    """Return the command's edges that have never reported, each with a hint at a similar name if there is one."""
    try:
        async with asyncio.timeout(_LOOK_UP_TIMEOUT_S):
            known = set(await gateway.edges())
    except TidegateError, TimeoutError:  # sending does not need the right to read status reports
        return {}
    unknown = [edge for edge in not_fetched(sent) if edge not in known]
    return {edge: nearest(edge, known) if index < HINTS_MAX else "" for index, edge in enumerate(unknown)}


async def why_not_fetched(gateway: Gateway, sent: Sent) -> str:
    """Explain why the edge that the timeout message names has not fetched the command; empty if it has."""
    edge = min((edge for edge in sent.edges if edge not in sent.last or not sent.last[edge].final), default=None)
    if edge is None or edge in sent.last:
        return ""
    try:
        is_online = await gateway.is_online(edge)
    except TidegateError:  # sending does not need the right to read status reports
        return ""
    if is_online is None:
        return f" No edge named {edge} has reported to this cluster: check the spelling."
    if not is_online:
        return f" {edge} is not online."
    return (
        f" The last status report of {edge} says that it is connected. Check that its bridge carries this channel"
        " (command_channels; the log event commands_not_carried), and that bridge and edge are newer than version 0.1."
    )


def how_to_allow(sent: Sent, *, channel: str, device: str, topic: str) -> str:
    """Return how to add the narrowest rule that allows the command; empty unless an edge lacks such a rule.

    `device` is empty for the edge itself.
    """
    edges = sorted(edge for edge, end in sent.last.items() if end.code == RefusalCode.NO_RULE)
    if not edges:
        return ""
    rule: dict[str, object] = {"channel": channel} if channel else {}
    if device:
        rule |= {"devices": [ALL if device == ALL else glob.escape(device)]} | ({"topics": [topic]} if topic else {})
    else:
        rule |= {"devices": [], "edge": True}
    lines = ["[[commands]]", *(f"{name} = {json.dumps(value, ensure_ascii=False)}" for name, value in rule.items())]
    if channel or (device and topic):  # otherwise the site has rules of its own, since the default allows this
        lines += [
            "",
            "[[commands]]  # keeps the default rule; leave it out if the file had rules before",
            "edge = true",
        ]
    where = "each site that has refused it" if edges[1:] else edges[0]
    then = by_platform(packages=restart("edge"), container="restart the edge")
    steps = f"At {where}, add these lines to the end of /etc/tidegate/edge.toml, and {then}:"
    return "\n".join([f"only the site can allow this. {steps}", "", *lines])


def check_cancelled(name: str, sent: Sent, *, has_waited: bool) -> None:
    """Check the outcomes of the cancellation of the command `name`.

    Raises:
        RefusedError: the cancellation came too late at some edge.
        UnreachableError: the caller has waited, and some edge has not answered.
    """
    ends = [end for end in sent.last.values() if end.final]
    if late := sum(not end.ok for end in ends):
        raise RefusedError(f"command {name} was not cancelled at {late} of {len(sent.edges)} edges")
    if has_waited and (pending := set(sent.edges) - {end.edge for end in ends}):
        more = f" and {len(pending) - 1} more edges" if len(pending) > 1 else ""
        raise UnreachableError(
            f"the cancellation has no result yet at {min(pending)}{more}. An edge that has already fetched the"
            " command may deliver it before it reconnects.",
            hint="the cancellation stays queued; follow it with `tidegate command list --open`",
        )
