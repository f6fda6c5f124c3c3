"""Keeps the cluster's metadata (nodes, topics, users, ACLs and producer ids) in `__cluster_metadata`."""
