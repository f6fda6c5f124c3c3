"""Implements pull-based Raft (KIP-595) for one partition, without I/O."""
