"""Loads and describes the settings of components, and rolls out the desired configuration of sites."""
