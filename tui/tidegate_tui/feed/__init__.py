"""Reads a cluster through the Kafka protocol and the `tidegate.*` streams, and builds a `Snapshot` of it.

These modules do no I/O:

    reports.py edges.py     decode and track the status reports of edges and bridges
    cluster.py groups.py    track streams, nodes and consumer groups
    commands.py             tracks commands and their outcomes
    integrity.py            finds gaps, duplicates and events out of order
    watches.py              decides which edges to ask for frequent reports
    rates.py hops.py        compute rates and the sums of the overview
    alerts.py               derives the alerts
    state.py                combines all of it into a snapshot

These modules talk to the cluster:

    poller.py               polls metadata, offsets, groups and disks
    readers.py tracing.py   follow streams, and trace one event
    auditor.py              reads all events for the integrity check, in a thread
    kafka_feed.py           runs the others
    once.py                 reads everything once, for `tidegate status`
"""

from __future__ import annotations

from tidegate_tui.feed.kafka_feed import KafkaFeed

__all__ = ["KafkaFeed"]
