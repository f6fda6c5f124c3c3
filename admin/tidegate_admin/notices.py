"""Defines what an operation reports to the operator besides its result."""

from typing import Literal, NamedTuple


class Notice(NamedTuple):
    """Something that the operator should know, and that does not stop the operation."""

    kind: Literal["note", "warning"]
    text: str
