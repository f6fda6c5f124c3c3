"""Implements the Kafka wire protocol for the core: versions, error codes, and the Produce and Fetch codecs."""
