"""Coordinates the nodes of a cluster: metadata, consumer groups, replication and backups."""
