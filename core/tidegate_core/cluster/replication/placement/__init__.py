"""Decides which nodes host, lead and vote on each partition."""
