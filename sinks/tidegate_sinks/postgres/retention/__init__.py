"""Gives space back: `expiry` drops partitions, `rows` deletes what is left, and `compaction` shrinks the files."""
