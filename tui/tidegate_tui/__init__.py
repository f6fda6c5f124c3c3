"""Implements the monitor, a terminal UI for sensors, sites, the cluster and the integrity of events.

The feed in `tidegate_admin.observe.state` reads a cluster and builds a `Snapshot` of it. `screens/` and `widgets/` draw
snapshots. Screens never talk to a cluster, and the feed knows nothing about terminals.
"""
