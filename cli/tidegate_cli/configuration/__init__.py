"""A part's settings from flags, environment and file, and what can be said of each."""
