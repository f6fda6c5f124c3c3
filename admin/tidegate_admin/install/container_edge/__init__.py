"""Joins and starts an edge that runs in a container."""
