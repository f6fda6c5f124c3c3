"""Carries and stores votes, and tracks the leader of each partition."""
