"""The floor on which nodes agree: metadata, consumer groups, replication."""
