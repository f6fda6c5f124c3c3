"""Moved to `log.snapshots`."""

from tidegate_core.log.snapshots import load_app_state, write_app_state

__all__ = ["load_app_state", "write_app_state"]
