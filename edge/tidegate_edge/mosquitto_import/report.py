"""What an import tells its user: errors, warnings and notes."""

from typing import Literal, NamedTuple

Severity = Literal["note", "warning", "error"]
"""An error fails the import. A warning is a difference that clients can notice. A note needs no action."""


class Finding(NamedTuple):
    """One line of the report."""

    severity: Severity
    place: str
    """`FILE:LINE: directive`; empty if the finding is about the result as a whole."""
    text: str

    def __str__(self) -> str:
        line = ": ".join(filter(None, self))
        return "".join(sign if sign.isprintable() else ascii(sign)[1:-1] for sign in line)


class Report:
    """Findings in the order in which they were made, each once."""

    def __init__(self) -> None:
        self._findings: dict[Finding, None] = {}

    def add(self, severity: Severity, place: object, text: str) -> None:
        """Add a finding about `place`, which is usually a line of the configuration."""
        self._findings[Finding(severity, str(place), text)] = None

    @property
    def findings(self) -> tuple[Finding, ...]:
        """Notes first and errors last, where a terminal keeps them in view."""
        return tuple(sorted(self._findings, key=lambda finding: ("note", "warning", "error").index(finding.severity)))
