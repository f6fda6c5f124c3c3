"""The MQTT sink: republishes events into the user's own broker (docs/how-to/mqtt-sink.md)."""
