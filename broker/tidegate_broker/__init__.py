"""Implements the MQTT broker that edges run for their devices and bridges run for their edges.

Its layers import downwards: `listeners`, `connections`, `sessions`, `storage`.
"""

from tidegate_broker.limits import EndpointLimits
from tidegate_broker.listeners.endpoint import MqttEndpoint
from tidegate_broker.stats import EndpointStats
from tidegate_broker.storage.host import Append, PublishRefused

__all__ = ["Append", "EndpointLimits", "EndpointStats", "MqttEndpoint", "PublishRefused"]
