"""Reads a cluster through the Kafka protocol and the `tidegate.*` streams, and builds a `Snapshot` of it.

These modules do no I/O:

    reports.py edges.py     decode and track the status reports of edges and bridges
    cluster.py groups.py    track streams, nodes and consumer groups
    commands.py             tracks commands and their outcomes
    integrity.py            finds gaps, duplicates and events out of order
    watches.py              decides which edges to ask for frequent reports
    rates.py hops.py        compute rates and the sums of the overview
    causes.py alerts.py     list what needs attention, each with the command that helps
    edge_problems.py        words the causes in one edge's status report
    disks/                  forecasts when a disk is full, and reports one that is
    tracker.py              combines all of it into a snapshot

These modules talk to the cluster:

    poller.py               polls metadata, offsets, groups and disks
    retention.py            finds the events that retention will soon delete
    readers.py tracing.py   follow streams, and trace one event
    auditor.py              reads all events for the integrity check, in a thread
    kafka_feed.py           runs the others
    once.py                 reads everything once, for `tidegate status`
    versions.py forget.py   list the components' versions, and forget a bridge
"""
