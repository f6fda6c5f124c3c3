"""Receives commands over the uplink and keeps each one until its device has it."""
