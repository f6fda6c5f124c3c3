"""Writes each event exactly once, in one transaction with its offset."""
