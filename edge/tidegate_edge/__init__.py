"""The edge is a site's MQTT broker. It stores events in an SQLite log and forwards them to the core."""
