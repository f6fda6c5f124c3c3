"""The PostgreSQL sink: one row for each event (docs/how-to/postgres.md)."""
