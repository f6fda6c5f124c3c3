"""Delivers commands from the core to edges, and writes their outcomes back."""
