"""The PostgreSQL sink: one row for each event (docs/data/postgres.md)."""

from tidegate_runtime.moved_modules import keep_flat_paths

keep_flat_paths(__name__, ("losses", "remapping", "tables", "values", "writing"))
