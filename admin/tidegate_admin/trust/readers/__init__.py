"""Gives consumers their credentials and read access in one step, lists them, and removes them."""
