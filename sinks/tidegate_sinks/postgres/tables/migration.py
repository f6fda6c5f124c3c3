"""The SQL that turns the tables of version 0.6.0 into those of this version. `Schema.statement` fills in the names.

A sink of 0.6.0 takes the result for its own tables, and keeps writing to them. So a new column has a default, and comes
last. The steps also run on new tables, and whenever the owner runs the script, so each one is idempotent.
"""

from typing import Final

MIGRATION: Final[list[str]] = []
"""These run after all tables exist, and before the functions and views are replaced."""
