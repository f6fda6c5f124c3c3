"""Connects the MQTT broker to the edge: device access, routing into streams, and the broker's storage."""
