"""Authenticates clients and authorizes their requests with Kafka's ACLs (KIP-11, KIP-290)."""
