"""The PostgreSQL sink: one row for each event (docs/data/postgres.md)."""
