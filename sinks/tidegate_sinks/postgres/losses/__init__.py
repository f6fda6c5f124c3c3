"""Records which events are missing from the tables, and up to which time none is."""
