"""Saves and removes a gateway's mappings, and previews how payloads are read."""
