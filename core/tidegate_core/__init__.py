"""Implements the core: a replicated cluster of partitioned logs that speaks the Kafka protocol."""
