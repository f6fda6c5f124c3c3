"""Implements the monitor, a terminal UI for sensors, sites, the cluster and the integrity of events.

`feed/` reads a cluster through the Kafka protocol and builds a `Snapshot` of it (`model.py`). `screens/` and `widgets/`
draw snapshots. Screens never talk to a cluster, and the feed knows nothing about terminals.
"""
