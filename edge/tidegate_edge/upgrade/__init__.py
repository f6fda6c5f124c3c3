"""Upgrades and restarts that an operator requests over the uplink."""
