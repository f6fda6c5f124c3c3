"""The PostgreSQL sink: one row for each event (docs/data/postgres.md).

A `Connection` knows the names of the sink's tables, so a function that runs SQL needs nothing else.
The sink's interface is at the top, and the rest is grouped by subject:

- `tables/` creates and migrates the tables, and `partitions/` divides them by time.
- `writing/` stores a batch and its offset in one transaction.
- `tables/shapes.py` explains the rows of values. `value_rows.py` sorts values into `senders.py` and
  `messages.py`, which encodes them.
- `values/` gives each value its series. `values/spans.py` closes the changed hours, and `values/packing.py` packs them.
- `losses/` records gaps and completeness.
- Values are derived, so they can be derived again. `remapping/remap.py` does that for stored events.
- `erasing/` deletes the readings of a device or a site, and keeps them from coming back.
- Before history is deleted, `retention/guard.py` decides which retention is in force, and whether it works.
"""
