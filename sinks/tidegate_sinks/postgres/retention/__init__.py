"""Gives space back: `expiry` drops partitions, `rows` deletes what is left, and `compaction` shrinks the files.

`guard`, `expiry_plan` and `compaction_plan` make the decisions, without I/O.
"""
