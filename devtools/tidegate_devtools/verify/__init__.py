"""Checks that every event of a simulator's ledger arrived exactly once and in order."""
