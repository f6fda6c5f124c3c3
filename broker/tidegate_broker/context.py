"""Bundles the limits that every part of one broker obeys, and the places that it reports to."""

from dataclasses import dataclass

from tidegate_broker.access import ReservedReaders
from tidegate_broker.budget import Budget
from tidegate_broker.limits import EndpointLimits
from tidegate_broker.stats import EndpointStats, Warnings
from tidegate_broker.storage.journal import Journal


@dataclass(frozen=True, slots=True)
class Context:
    """The shared limits and counters of one broker. It holds no sessions and no connections."""

    limits: EndpointLimits
    stats: EndpointStats
    journal: Journal
    warnings: Warnings
    budget: Budget
    reserved_readers: ReservedReaders
