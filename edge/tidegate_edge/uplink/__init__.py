"""The uplink forwards the event log to a bridge. A sans-IO window decides what to send over one MQTT connection.

Each stream has its own producer id, so a stuck batch blocks only its own stream. `latest_sender.py` sends copies of
each device's newest event ahead of a backlog, into a side stream.

When the core loses events, the edges repair it. `checks.py` sends the event log's receipts in each handshake, and the
bridge compares them with the cluster. From the answer, `missing_events.py` works out which events are missing.
"""

from tidegate_edge.uplink.connector import UplinkOptions
from tidegate_edge.uplink.uplink import Uplink

__all__ = ["Uplink", "UplinkOptions"]
