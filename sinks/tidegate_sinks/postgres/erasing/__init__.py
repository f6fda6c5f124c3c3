"""Erases the readings of a site or a device for a period, and keeps them from coming back.

`scope` selects rows, `survey` counts them, and `erase` deletes them. Each erase leaves an `erasure`, which
`describing` derives from the tables. `ledger` keeps the erasures in the database, where writers find them.
`core_copy` keeps them in the core too, and from there `restoring` applies them to a restored database.
"""
