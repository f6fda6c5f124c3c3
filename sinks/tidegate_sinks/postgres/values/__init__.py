"""Stores the values of events: their series, their summaries, and why some are missing."""
