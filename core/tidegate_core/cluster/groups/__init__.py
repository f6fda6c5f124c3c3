"""Implements consumer groups: the classic rebalance protocol, and committed offsets in `__consumer_offsets`."""
