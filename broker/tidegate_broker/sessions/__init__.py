"""Keeps sessions, subscriptions, retained messages and wills, and routes messages between them. It does no I/O."""
