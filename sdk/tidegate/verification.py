"""Keeps the released import path of the check behind `tidegate verify`, which is defined in `tidegate_devtools`."""

from tidegate_admin.observe.state.sequences import SequenceSet
from tidegate_devtools.verify.verification import DuplicatedEvent, LostEvent, MisplacedEvent, Verdict, Verification

__all__ = ["DuplicatedEvent", "LostEvent", "MisplacedEvent", "SequenceSet", "Verdict", "Verification"]
