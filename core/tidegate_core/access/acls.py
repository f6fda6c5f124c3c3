"""What handlers name of `tidegate_wire.kafka.acls`."""

from tidegate_wire.kafka.acls import Operation, ResourceType

__all__ = ["Operation", "ResourceType"]
