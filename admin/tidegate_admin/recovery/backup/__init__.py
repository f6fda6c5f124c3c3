"""Backs up a whole server, and restores it on another machine."""
