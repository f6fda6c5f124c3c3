"""Writes a simulator's ledger for `tidegate verify`."""

from collections.abc import Iterable
from pathlib import Path

from tidegate_sim.ledger import LedgerEntry


def write_ledger(path: Path, acknowledged: Iterable[tuple[str, int]]) -> Path:
    lines = []
    for device, sequence in acknowledged:
        lines += [LedgerEntry(device, sequence, "published"), LedgerEntry(device, sequence, "acknowledged")]
    path.write_text("".join(entry.to_line() for entry in lines))
    return path
