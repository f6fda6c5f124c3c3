"""Implements the MQTT broker that edges run for their devices and bridges run for their edges.

Calls go down through these layers, and results come up:

    listeners/      sockets, TLS and WebSocket
    connections/    one client's packets, and the group commit
    sessions/       subscriptions, routing and retained messages
    storage/        the interface to the host's disk

While the host has no room for a message, it waits unacknowledged in `connections/waiting.py`.
"""

from tidegate_broker.limits import EndpointLimits
from tidegate_broker.listeners.endpoint import MqttEndpoint
from tidegate_broker.stats import EndpointStats
from tidegate_broker.storage.host import Append, PublishRefused

__all__ = ["Append", "EndpointLimits", "EndpointStats", "MqttEndpoint", "PublishRefused"]
