"""Moves a gateway from one cluster to another, for `tidegate cluster move`.

procedure.py    the steps, in the order that makes a move safe to interrupt
history.py      what the clusters' records of earlier moves allow (no I/O)
checks.py       rights, running bridges, and state of another gateway
streams.py      creates the streams on the new cluster
copy_rules.py   which records are copied, and which keys are deleted (no I/O)
comparison.py   holds both clusters' records, and applies those rules
consumers.py    consumer groups and readers' logins
cluster.py      reads and writes one cluster
"""
