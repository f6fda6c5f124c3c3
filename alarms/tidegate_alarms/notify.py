"""Defines a `[[notify]]` table: where notifications go, and which."""

from __future__ import annotations

from fnmatch import fnmatchcase

from pydantic import BaseModel, ConfigDict, Field, SecretStr, field_validator

from tidegate_alarms.destination import Destination
from tidegate_alarms.rules import Texts


class Notify(BaseModel):
    """One `[[notify]]` table."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    url: SecretStr = Field(
        examples=["https://ops.example/alarms"], description="A webhook, or an Apprise URL for mail or chat."
    )
    rules: Texts = Field(
        default=("*",), description="The rules whose alarms it gets. * matches any text. The gateway's own is status."
    )
    messages_per_hour_max: int | None = Field(
        default=None,
        ge=1,
        examples=[60],
        description="Beyond this rate, alarms wait and share a message. Unset: 3,600 for a webhook, otherwise 60.",
    )

    def wants(self, rule: str) -> bool:
        """Whether this destination gets the alarms of a rule."""
        return any(is_named(rule, pattern) for pattern in self.rules)

    @field_validator("url")
    @classmethod
    def _check_url(cls, url: SecretStr) -> SecretStr:
        Destination(url.get_secret_value())
        return url


def is_named(rule: str, pattern: str) -> bool:
    """Whether a pattern in `rules` names a rule."""
    return rule == pattern or fnmatchcase(rule, pattern)
