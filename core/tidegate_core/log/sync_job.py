"""Moved to `log.flusher`."""

from tidegate_core.log.flusher import SyncJob

__all__ = ["SyncJob"]
