"""Encodes and decodes Kafka requests and responses, ACLs and SCRAM exchanges. It does no I/O."""
