"""Runs replication: the asyncio layer around `tidegate_core.raft`, and the protocol between nodes."""
