"""Manages a cluster's streams, consumer groups, nodes and ACLs."""
