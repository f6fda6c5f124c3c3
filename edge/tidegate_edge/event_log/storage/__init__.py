"""How the event log is stored: its SQLite tables, the rows of events, and the disk under them."""
