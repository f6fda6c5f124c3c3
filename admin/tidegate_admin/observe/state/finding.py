"""Defines one occurrence of a cause."""

from collections.abc import Sequence
from typing import NamedTuple

from tidegate_admin.observe.state.model import Alert, health_of
from tidegate_admin.units import listing
from tidegate_runtime.causes import Cause


class Finding(NamedTuple):
    """Describes one thing that needs attention."""

    cause: Cause
    subject: str
    text: str
    hint: str
    """The command that helps, in a sentence."""
    since_ms: int | None = None
    """When the problem began, if that is known better than from when it was first seen."""
    word: str = ""
    """The kind, if it is more exact than the cause's."""

    @property
    def kind(self) -> str:
        """Tells the findings of one subject apart."""
        return self.word or self.cause.kind

    def as_alert(self, first_seen_ms: int) -> Alert:
        """Return the alert, which has the cause's severity."""
        return Alert(
            health=health_of(self.cause),
            text=self.text,
            subject=self.subject,
            since_ms=first_seen_ms if self.since_ms is None else self.since_ms,
            kind=self.kind,
            hint=self.hint,
            cause=self.cause,
        )


def some(names: Sequence[str]) -> str:
    """List the first few names, and count the others."""
    return listing(names, 3)
