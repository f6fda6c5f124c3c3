"""Partitions the events and the values by time: `layout` decides, `catalog` reads, and `partitioner` changes."""
