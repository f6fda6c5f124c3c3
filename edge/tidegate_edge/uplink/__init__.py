"""The uplink forwards the event log to a bridge. A sans-IO window decides what to send over one MQTT connection."""

from tidegate_edge.uplink.connector import UplinkOptions
from tidegate_edge.uplink.uplink import Uplink

__all__ = ["Uplink", "UplinkOptions"]
