"""Defines how healthy a component is, and the alerts about it."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from tidegate_runtime.causes import Cause, Severity


class Health(StrEnum):
    """Rates the state of a component. It is always drawn as a symbol and a word, never by colour alone."""

    OK = "ok"
    WARNING = "warning"
    DOWN = "down"
    UNKNOWN = "unknown"


SEVERITY: Final = {Health.OK: 0, Health.UNKNOWN: 1, Health.WARNING: 2, Health.DOWN: 3}


def health_of(cause: Cause) -> Health:
    """Return how a cause's severity is shown."""
    return Health.WARNING if cause.severity is Severity.WARNING else Health.DOWN


@dataclass(frozen=True, slots=True, kw_only=True)
class Alert:
    """Holds a message about a problem, and names the component that has it."""

    health: Health
    text: str
    subject: str
    """What it is about: `edge:oslo-3`, `node:2`, `group:dashboards`, `stream:events`."""
    since_ms: int
    kind: str = ""
    """Tells the alerts of one subject apart."""
    hint: str = ""
    """The command that helps, in a sentence. It is empty if `text` has the command."""
    cause: Cause | None = None

    @property
    def line(self) -> str:
        """The text, followed by the hint."""
        return f"{self.text.removesuffix('.')}. {self.hint}" if self.hint else self.text
