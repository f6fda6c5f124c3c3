"""Writes status reports of edges and of the bridge to Tidegate's own streams."""
