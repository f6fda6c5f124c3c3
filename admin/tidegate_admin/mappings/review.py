"""Checks a change of the mappings against the gateway's recent events and sites."""

import asyncio
from contextlib import suppress
from functools import lru_cache
from typing import Final

from tidegate.gateway import Gateway
from tidegate.kafka_admin import KafkaAdmin
from tidegate_admin.mappings.changes import MappingRegistry
from tidegate_admin.mappings.history import change_of_past
from tidegate_admin.mappings.misfits import Evidence, misfits, shortened
from tidegate_admin.mappings.name_check import name_misfit
from tidegate_admin.mappings.plan import Plan, applying_to
from tidegate_admin.mappings.search import recent_events
from tidegate_admin.notices import Notice
from tidegate_values.event import Event
from tidegate_values.mappings import NamedSensor, TopicMappings
from tidegate_wire.errors import TidegateError
from tidegate_wire.uplink.event import EDGES_STREAM

_EVENTS_MAX: Final = 1_000
_SITES_TIMEOUT_S: Final = 5.0


async def review(
    registry: MappingRegistry, plan: Plan, now_ms: int, named: NamedSensor | None, past: TopicMappings | None = None
) -> str | None:
    """Add warnings about the entries to the registry's notices, and return how the plan changes the past.

    `named` is the name that the plan adds, if that is all it does. `past` has the mappings to compare with, if any.
    """
    before, after = plan.before, plan.after
    filters = {one.topic for one in plan.changes()}

    @lru_cache(maxsize=10_000)
    def is_affected(topic: str) -> bool:
        found = before.find(topic), after.find(topic)
        return any(layer.topic in filters for one in found if one for layer in one.layers)

    def is_wanted(event: Event) -> bool:
        return (event.edge, event.topic) == (named.site, named.topic) if named else is_affected(event.topic)

    recent = await recent_events(registry.admin, is_wanted, _EVENTS_MAX)
    evidence = Evidence(recent.events, await known_sites(registry.admin), before, now_ms)
    warnings = [name_misfit(recent, after, named)] if named else []
    for change in plan.changes():
        if change.after is not None:
            earlier, found = applying_to(change.topic, before), misfits(change.after, after, evidence)
            # A command that changes something does not repeat what was already wrong.
            old = set(misfits(earlier, before, evidence)) if found and earlier and earlier != change.after else set()
            warnings += [one for one in found if one not in old]
    registry.notices += [Notice("warning", one) for one in shortened(list(filter(None, warnings)))]
    if past is not None:
        return change_of_past(recent, past, after)
    if recent.failure and named is None:
        registry.notices.append(Notice("note", f"the mapping was not checked against recent events: {recent.failure}"))
    return None


async def known_sites(admin: KafkaAdmin) -> list[str] | None:
    """Return the sites that have reported, or None if this login can't tell."""
    with suppress(TidegateError, TimeoutError):
        async with asyncio.timeout(_SITES_TIMEOUT_S):
            if EDGES_STREAM in (await admin.describe_cluster()).topics:
                return await Gateway(admin.core, login=admin.login).edges()
    return None
