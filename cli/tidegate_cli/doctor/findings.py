"""What a check has to say."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import Any, Final

from tidegate_wire.errors import ConfigError, RefusedError, UnreachableError

EXIT_SETTINGS: Final = ConfigError.exit_code
EXIT_UNREACHABLE: Final = UnreachableError.exit_code
EXIT_REFUSED: Final = RefusedError.exit_code
"""Also where it is this machine that will not do."""


class Verdict(Enum):
    """How a check came out."""

    OK = "ok"
    WARNING = "warning"
    """It runs, but not as well or as safely as it should."""
    FAILED = "failed"
    """It would not run."""
    SKIPPED = "skipped"
    """It could not be looked at."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """What a check found."""

    check: str
    verdict: Verdict
    found: str
    remedy: str = ""
    """What to do or type; empty where nothing needs to be done."""
    exit_code: int = 0
    """The command's, if this failed."""

    def as_dict(self) -> dict[str, Any]:
        """For JSON."""
        return {"check": self.check, "verdict": self.verdict.value, "found": self.found, "remedy": self.remedy}


def ok(check: str, found: str) -> Finding:
    """All is well."""
    return Finding(check=check, verdict=Verdict.OK, found=found)


def warning(check: str, found: str, remedy: str) -> Finding:
    """It could be better."""
    return Finding(check=check, verdict=Verdict.WARNING, found=found, remedy=remedy)


def failed(check: str, found: str, remedy: str, exit_code: int = EXIT_REFUSED) -> Finding:
    """It would not run."""
    return Finding(check=check, verdict=Verdict.FAILED, found=found, remedy=remedy, exit_code=exit_code)


def skipped(check: str, found: str, remedy: str = "") -> Finding:
    """It could not be looked at."""
    return Finding(check=check, verdict=Verdict.SKIPPED, found=found, remedy=remedy)


def size(count: int) -> str:
    """Bytes for people."""
    amount = float(count)
    for unit in ("bytes", "KiB", "MiB", "GiB"):
        if amount < 1024:
            return f"{amount:.0f} {unit}" if unit == "bytes" else f"{amount:.1f} {unit}"
        amount /= 1024
    return f"{amount:.1f} TiB"
