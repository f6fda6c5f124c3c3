"""Manages a cluster's streams, consumer groups and nodes, and moves a gateway to another cluster."""
