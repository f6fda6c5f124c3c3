"""Lets the code that changes a gateway tell the running command what kind of change it makes.

The command line keeps those changes with the server's backup. Code calls `note_write` before it writes, because a write
that fails or is interrupted may still take effect. The notes are global to the process, so those of every thread and
task count. Outside of `writes_noted`, as in a program that uses the SDK, a note has no effect.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum, auto
from typing import Final


class Write(Enum):
    """The kinds of changes that a comparison of the server's files does not find."""

    RECORDS = auto()
    """A record in an internal stream whose records return after a restore, such as a mapping."""
    METADATA = auto()
    """A request that may change the core's users, ACLs or streams."""
    NOT_REPEATED = auto()
    """A change that a restore can't repeat, such as a group's reset. The restore prints the command instead."""


_collectors: Final[dict[object, set[Write]]] = {}


def note_write(kind: Write) -> None:
    """State that a change of this kind is about to be written."""
    for written in tuple(_collectors.values()):
        written.add(kind)


@contextmanager
def writes_noted() -> Iterator[set[Write]]:
    """Yield a set that collects the kinds of changes that this process writes meanwhile."""
    written = _collectors[key := object()] = set()
    try:
        yield written
    finally:
        del _collectors[key]
