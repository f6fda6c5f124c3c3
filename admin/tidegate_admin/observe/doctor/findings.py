"""Defines the result of a check: a verdict, what was found, and a remedy."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final

from tidegate_wire.errors import ConfigError, RefusedError, UnreachableError

EXIT_SETTINGS: Final = ConfigError.exit_code
EXIT_UNREACHABLE: Final = UnreachableError.exit_code
EXIT_REFUSED: Final = RefusedError.exit_code
"""Also used when the problem is on this machine."""


class CheckResult(Enum):
    """The outcome of a check."""

    OK = "ok"
    WARNING = "warning"
    """The component would run, but not as well or as safely as it should."""
    FAILED = "failed"
    """The component would not run."""
    SKIPPED = "skipped"
    """The check could not be made."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """What a check found."""

    check: str
    verdict: CheckResult
    found: str
    remedy: str = ""
    """What to do or type; empty where nothing needs to be done."""
    exit_code: int = 0
    """The command's exit code if this is the first failed finding."""

    def as_dict(self) -> dict[str, Any]:
        """Return the finding as a JSON object."""
        return {"check": self.check, "verdict": self.verdict.value, "found": self.found, "remedy": self.remedy}

    @classmethod
    def from_dict(cls, fields: Mapping[str, Any]) -> Finding:
        """Read a finding that an edge has worded for its own machine. An unknown verdict counts as a warning."""
        verdict = next((one for one in CheckResult if one.value == fields.get("verdict")), CheckResult.WARNING)
        check, found, remedy = (str(fields.get(name, "")) for name in ("check", "found", "remedy"))
        exit_code = next(
            (one for one in (EXIT_SETTINGS, EXIT_UNREACHABLE) if one == fields.get("exit_code")), EXIT_REFUSED
        )
        return cls(check=check, verdict=verdict, found=found, remedy=remedy, exit_code=exit_code)


def ok(check: str, found: str) -> Finding:
    """Report that a check passed."""
    return Finding(check=check, verdict=CheckResult.OK, found=found)


def warning(check: str, found: str, remedy: str) -> Finding:
    """Report a problem that does not stop the component."""
    return Finding(check=check, verdict=CheckResult.WARNING, found=found, remedy=remedy)


def failed(check: str, found: str, remedy: str, exit_code: int = EXIT_REFUSED) -> Finding:
    """Report a problem that stops the component, or that loses events."""
    return Finding(check=check, verdict=CheckResult.FAILED, found=found, remedy=remedy, exit_code=exit_code)


def skipped(check: str, found: str, remedy: str = "") -> Finding:
    """Report that a check could not be made."""
    return Finding(check=check, verdict=CheckResult.SKIPPED, found=found, remedy=remedy)
