"""The uplink: a sans-IO window over the event log, and its shell around one MQTT connection."""

from tidegate_edge.uplink.connector import UplinkOptions
from tidegate_edge.uplink.uplink import Uplink

__all__ = ["Uplink", "UplinkOptions"]
