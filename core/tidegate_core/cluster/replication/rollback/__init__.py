"""Detects a data directory that was rolled back to an earlier state."""
