"""Implements the consumer group protocol of KIP-848, in which the coordinator assigns the partitions."""
