"""Sends requests to sites, and waits for their outcomes."""
