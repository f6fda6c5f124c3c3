"""Moved to `log.producers`."""

from tidegate_core.log.producers import GAP_PATIENCE_MS, ProducerStates

__all__ = ["GAP_PATIENCE_MS", "ProducerStates"]
