"""Words what retention keeps for a sink, and how to release it. It does no I/O."""

from shlex import quote

from tidegate_admin.observe.state.finding import some
from tidegate_admin.observe.state.model import GroupView
from tidegate_admin.units import number_of, size


def held_text(group: GroupView) -> str:
    """Return a sentence, after a space, on the events that a sink holds. It is empty if there are none."""
    if not (held := [one for one in group.held if one.events]):
        return ""
    events, size_bytes = number_of(sum(one.events for one in held), "events"), sum(one.size_bytes for one in held)
    streams = f"stream{'s' if len(held) > 1 else ''} {some([one.stream for one in held])}"
    amount = f"{events} ({size(size_bytes)})" if size_bytes else events
    return f" It holds {amount} of {streams}, which retention keeps until they are copied."


def release_hint(group: GroupView) -> str:
    """Return a sentence, after a space, on how to give those events up. It is empty if there are none."""
    if not held_text(group):
        return ""
    stop = "stop it and " if group.members else ""
    return f" To release the events, uninstall the sink, or {stop}run `tidegate group delete {quote(group.name)}`."
