"""Describes a component that the `tidegate` command can run."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Part:
    """A part that the command can run: `PACKAGE.settings.SETTINGS_NAME` and `PACKAGE.service.run(settings)`."""

    name: str
    package: str
    settings_name: str
    summary: str
    examples: tuple[str, ...]
