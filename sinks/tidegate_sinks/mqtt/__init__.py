"""The MQTT sink: republishes events into the user's own broker (docs/data/sinks.md)."""
