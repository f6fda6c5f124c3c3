"""Manages the accounts of the devices at each site."""
