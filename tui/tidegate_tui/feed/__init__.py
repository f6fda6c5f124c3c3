"""Reads a cluster through the Kafka protocol and the `tidegate.*` streams, and makes a `Picture` of it.

Without I/O, clocks given in:

    reports.py edges.py     what edges and bridges say, and the views of it
    cluster.py groups.py    what the cluster answers, and the views of it
    rates.py                counters to rates and histories
    integrity.py            gaps, doubles and disorder in what was read
    alerts.py               what a person should know
    world.py                all of it, and the picture

And around them:

    poller.py               asks the cluster, each subject at its own pace
    readers.py tracing.py   read the gateway's own streams, a tail, one event's way
    auditor.py              reads everything, in a thread
    kafka_feed.py           `KafkaFeed`, which runs them
"""

from __future__ import annotations

from tidegate_tui.feed.kafka_feed import KafkaFeed

__all__ = ["KafkaFeed"]
