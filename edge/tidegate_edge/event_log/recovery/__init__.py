"""Gets an event log through damage, a failed disk, and a backup's restore."""
