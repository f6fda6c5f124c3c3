"""Compares sites with their desired configuration, and rolls out the changes."""
