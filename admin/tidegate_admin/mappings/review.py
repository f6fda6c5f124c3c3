"""Checks a change of the mappings against the gateway's recent events and sites."""

import asyncio
from functools import lru_cache
from typing import Final

from tidegate.gateway import Gateway
from tidegate_admin.mappings.changes import MappingRegistry
from tidegate_admin.mappings.history import change_of_past
from tidegate_admin.mappings.misfits import Evidence, misfits, shortened
from tidegate_admin.mappings.name_check import name_misfit
from tidegate_admin.mappings.plan import Plan, applying_to
from tidegate_admin.mappings.preview import Recent, recent_events
from tidegate_admin.notices import Notice
from tidegate_values.mapping_fields import start_ms
from tidegate_values.mappings import NamedSensor, TopicMappings
from tidegate_wire.errors import TidegateError
from tidegate_wire.uplink.event import EDGES_STREAM

_EVENTS_MAX: Final = 1_000
_SEARCH_TIMEOUT_S: Final = 30.0
_SITES_TIMEOUT_S: Final = 5.0


async def review(
    registry: MappingRegistry, plan: Plan, now: str, named: NamedSensor | None, past: TopicMappings | None = None
) -> str | None:
    """Add warnings about the entries to the registry's notices, and return how the plan changes the past.

    `named` is the name that the plan adds, if that is all it does. `past` has the mappings to compare with, if any.
    """
    before, after = TopicMappings(plan.saved), TopicMappings(plan.mappings.values())
    recent = await _search(registry, plan, named)
    events = [] if isinstance(recent, str) else recent.events
    evidence = Evidence(events=events, sites=await known_sites(registry), now_ms=start_ms(now))
    warnings = [name_misfit(recent, after, named)] if named else []
    for change in plan.changes():
        if change.after is not None:
            earlier = applying_to(change.topic, plan.saved)
            found = misfits(change.after, after, evidence, earlier.fields if earlier else ())
            # A command that changes something does not repeat what was already wrong.
            old = set(misfits(earlier, before, evidence)) if found and earlier and earlier != change.after else set()
            warnings += [one for one in found if one not in old]
    registry.notices += [Notice("warning", one) for one in shortened(list(filter(None, warnings)))]
    if past is not None:
        return change_of_past(recent, past, after)
    if isinstance(recent, str) and named is None:
        registry.notices.append(Notice("note", f"the mapping was not checked against recent events: {recent}"))
    return None


async def known_sites(registry: MappingRegistry) -> list[str] | None:
    """Return the sites that have reported, or None if this login can't tell."""
    try:
        async with asyncio.timeout(_SITES_TIMEOUT_S):
            if EDGES_STREAM not in (await registry.admin.describe_cluster()).topics:
                return None
            return await Gateway(registry.core, login=registry.login).edges()
    except TidegateError, TimeoutError:
        return None


async def _search(registry: MappingRegistry, plan: Plan, named: NamedSensor | None) -> Recent | str:
    """Return the recent events that the plan is about, or else why they can't be read."""
    before, after = TopicMappings(plan.saved), TopicMappings(plan.mappings.values())
    filters = {one.topic for one in plan.changes()}

    @lru_cache(maxsize=10_000)
    def is_affected(topic: str) -> bool:
        if named is not None:
            return topic == named.topic
        found = before.find(topic), after.find(topic)
        return any(layer.topic in filters for one in found if one for layer in one.layers)

    try:
        async with asyncio.timeout(_SEARCH_TIMEOUT_S):
            return await recent_events(
                registry.admin,
                registry.core,
                registry.login,
                lambda event: (named is None or event.edge == named.site) and is_affected(event.topic),
                streams=(),
                count=_EVENTS_MAX,
            )
    except TimeoutError:
        return f"the search took more than {_SEARCH_TIMEOUT_S:.0f} s"
    except TidegateError as error:
        return str(error)
