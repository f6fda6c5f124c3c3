"""Erases the readings of a site or a device for a period."""
