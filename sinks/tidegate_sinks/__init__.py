"""Sinks: services that copy streams from the core into PostgreSQL, Parquet files or an MQTT broker."""
