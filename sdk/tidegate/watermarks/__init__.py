"""Computes up to which time each edge's events are complete, for `CompletenessTracker` and `Consumer`."""
