"""Backs up a whole server, and restores it on this or another machine.

A backup has the core's data, the local databases, and the server's files: its settings, its certificates and the CA's
folder. The data is large, and is usually copied once a day. The files are small, and they decide who has access, so a
restore must not take them back to last night. Three terms explain how they stay current:

- A **change set** is a complete copy of the server's files. It includes a copy of the core's users, ACLs, streams and
  operators' records. Whenever the files have changed, the server writes a change set into its last backup, as the file
  `later-files.REVISION`. A backup's own `files.tar` counts as a change set too.
- A **revision** numbers a change set. It comes from the clock, and always rises. The server remembers the revisions
  that it has issued. On disk, a revision is called `order`.
- A **lost revision** is in the backups, but the server does not remember it. So the server was rolled back, for example
  to a VM snapshot. On disk, a lost revision is called `forgotten`.

A restore takes the data from the chosen backup, and the files from the newest change set in any of the server's
backups, or from the machine itself if its files are newer. It leaves out the changes that would delete data, such as a
shorter retention, and prints the commands that repeat them.

"The newest wins" fails after a rollback. The server's next change would get the highest revision, although it was made
from outdated files, and a restore would then admit a revoked site. So a server with a lost revision writes no change
sets, and its backups rank just below the lost revision. That ends when a restore or `site sync --recover` brings the
lost revision back, or when the operator gives it up with `--use-own-accounts`. An example with small numbers:

    time   event                                 the server remembers   the backups' newest change set
    100    a backup is made                      101                    101
    200    a VM snapshot is taken                101                    101
    300    plant-7 is revoked                    101, 300               300
    400    the VM returns to the snapshot        101                    300
    500    a label is changed, with a warning    101, 500               300, which the server finds to be lost
    600    a backup is made, and ranks as 299    101, 500, 601          300

A restore of either backup now applies revision 300. plant-7 stays revoked, and the operator is told to repeat the
changes since the rollback.

These modules decide, and do no I/O:

- `selection.py`: which backups a new one deletes, and which backup a restore uses.
- `revisions.py`: the next revision, and whether a revision is lost.
- `change_sets.py`: the format of a change set, and which one a restore applies.
- `combining.py`: which files and settings come from the backup, and which from the change set.
- `encryption.py`: which files are secret, and how a backup without the CA's key encrypts them.
- `overwriting.py`: what a restore deletes on the machine, when it refuses, and whether a node gets the backup's data.
- `standby.py`: when a restored server may write to the old server's backups.

The others read and write:

- `making.py` makes a backup. `collecting.py` reads its files, `history.py` counts it, and `schedule.py` repeats it.
- `changes.py` writes change sets, through `share.py`, which survives a network share that hangs.
- `restoring.py` restores a server. `later.py` reads the change sets, `unpacking.py` writes the files,
  `later_settings.py` installs the services, `node.py` restores the node, and `starting.py` starts everything.
- `recovery.py` gives a running server its lost revision back.
- `folder.py` has the format of a backup, and `last.py` the server's own records about its backups.
- `takeover.py` ends a restored server's standby. `not_repeated.py` lists the changes that a restore leaves out.
- `report.py` describes the backups for `tidegate status`. `errors.py` says why files can't be backed up.
- `database/` dumps and loads the sinks' PostgreSQL databases, and `drill/` rehearses a restore.
"""
