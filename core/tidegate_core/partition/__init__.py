"""Manages one node's partitions. They store records as instructed, and know nothing about other nodes."""
