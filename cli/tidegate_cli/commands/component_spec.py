"""Describes a component that the `tidegate` command can run."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Component:
    """A component that the command can run, given by `PACKAGE.settings.SETTINGS_NAME` and `PACKAGE.service.run`."""

    name: str
    package: str
    settings_name: str
    summary: str
    examples: tuple[str, ...]

    @property
    def words(self) -> list[str]:
        """The command that runs it: `tidegate sink postgres` runs the component `sink-postgres`."""
        return self.name.split("-")

    @property
    def is_sink(self) -> bool:
        """Whether it is a sink. A sink's service module also has `make_target(settings)`."""
        return self.words[0] == "sink"
