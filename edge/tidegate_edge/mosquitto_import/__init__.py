"""Converts a mosquitto configuration into an edge's settings."""
