"""Connects and logs in to a Kafka cluster for the bridge, the administration commands and the core nodes."""
