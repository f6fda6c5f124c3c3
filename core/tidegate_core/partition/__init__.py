"""The floor of one node's partitions: they store, are told what to do, and know no other node."""
