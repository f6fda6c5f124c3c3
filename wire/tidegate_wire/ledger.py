"""Keeps the released import path of the simulator's ledger, which is defined in `tidegate_sim.ledger`."""

from tidegate_sim.ledger import LedgerEntry, LedgerError, LedgerState, read_ledger

__all__ = ["LedgerEntry", "LedgerError", "LedgerState", "read_ledger"]
