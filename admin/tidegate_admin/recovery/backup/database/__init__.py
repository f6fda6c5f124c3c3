"""Backs up and restores the PostgreSQL sinks' databases that are on the server itself. See ADR 0077."""
