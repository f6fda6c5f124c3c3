"""Loads and describes the settings of components."""
