"""Partitions the events and values by time: `layout` decides, `catalog` and `lockers` read, `partitioner` changes."""
