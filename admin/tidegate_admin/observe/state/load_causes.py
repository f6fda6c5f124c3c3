"""Tells a busy bridge from a slow core, and says when to add a bridge. It does no I/O."""

from collections.abc import Iterator
from typing import Final

from tidegate_admin.observe.state.finding import Finding
from tidegate_admin.observe.state.model import Snapshot
from tidegate_admin.units import count, number_of, span
from tidegate_runtime import causes
from tidegate_wire.uplink.bridge_report import LASTING_LOAD_S, RECENT_LOAD_S, BridgeLoad

_HOW_TO_ADD: Final = "see `tidegate manual operate/overload`"


def overloads(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the bridges that have too much to do, and a core that keeps the other bridges waiting."""
    loads = {bridge.name: bridge.load for bridge in snapshot.bridges if bridge.load is not None}
    for name, load in loads.items():
        yield from _of_bridge(name, load)
    if held_up := {name: load for name, load in loads.items() if _waits_for_core(load)}:
        name = max(held_up, key=lambda one: held_up[one].core_wait_ms)
        waited = span(held_up[name].core_wait_ms / 1000)
        waits = _about_waiting(sum(load.waiting_edges for load in held_up.values()))
        text = f"The core is slow: bridge {name} has time to spare, but has waited {waited} for it.{waits}"
        hint = "Check the core's disks, CPU and network. Another bridge would not help."
        yield Finding(causes.PRODUCE_SLOW, "cluster:", text, hint)


def _about_waiting(sites: int) -> str:
    return f" Events wait at {number_of(sites, 'sites')}." if sites else ""


def _is_busy(percent: int) -> bool:
    return percent > 100 * causes.BRIDGE_LOAD_MAX


def _waits_for_core(load: BridgeLoad) -> bool:
    return load.core_wait_ms >= causes.CORE_WAIT_MS and not _is_busy(load.recent_percent)


def _of_bridge(name: str, load: BridgeLoad) -> Iterator[Finding]:
    subject, waiting = f"bridge:{name}", load.waiting_edges + load.waiting_connections
    waits = _about_waiting(waiting)
    if _is_busy(load.lasting_percent):
        text = f"Bridge {name} was busy for {load.lasting_percent} % of the last {LASTING_LOAD_S // 60} minutes.{waits}"
        yield Finding(causes.BRIDGE_BUSY, subject, text, f"Add a bridge on a free CPU core; {_HOW_TO_ADD}.")
    elif _is_busy(load.recent_percent) and waiting:
        text = f"Bridge {name} was busy for {load.recent_percent} % of the last {RECENT_LOAD_S} seconds.{waits}"
        hint = f"After an outage, this passes by itself. If it lasts, add a bridge; {_HOW_TO_ADD}."
        yield Finding(causes.BRIDGE_BUSY, subject, text, hint)
    if load.connections_max and load.connections > causes.BRIDGE_CONNECTIONS_USED_MAX * load.connections_max:
        text = f"Bridge {name} has {count(load.connections)} of at most {count(load.connections_max)} connections."
        yield Finding(
            causes.BRIDGE_NEARLY_FULL, subject, text, f"Add a bridge, or raise connections_max; {_HOW_TO_ADD}."
        )
