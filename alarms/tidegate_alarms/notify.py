"""Defines a `[[notify]]` table: where notifications go, and which."""

from fnmatch import fnmatchcase
from functools import cached_property
from typing import Self

from pydantic import BaseModel, ConfigDict, Field, SecretStr, field_validator, model_validator

from tidegate.alarms import Severity
from tidegate_alarms.delivery.alertmanager import is_alertmanager
from tidegate_alarms.delivery.recipients import recipients_of
from tidegate_alarms.setting_types import Duration, LabelTable, Texts, sites_with
from tidegate_alarms.severities import LEVELS
from tidegate_runtime.desired.scope import Labels, Match


class Notify(BaseModel):
    """One `[[notify]]` table."""

    model_config = ConfigDict(extra="forbid", frozen=True, hide_input_in_errors=True)

    url: SecretStr = Field(
        examples=["https://ops.example/alarms"],
        description="A webhook, alertmanager://HOST:PORT, or an Apprise URL for mail or chat.",
    )
    name: str | None = Field(
        default=None,
        min_length=1,
        max_length=100,
        examples=["on call"],
        description="What commands and reports call it. Unset: destination 1, 2 and so on.",
    )
    rules: Texts = Field(
        default=("*",), description="The rules whose alarms it gets. * matches any text. The gateway's own is status."
    )
    sites: Texts = Field(
        default=("*",), min_length=1, description="The sites whose alarms it gets. * matches any text."
    )
    labels: LabelTable = Field(
        default={}, examples=[{"region": "north"}], description="The labels that those sites must have."
    )
    severity: Severity | tuple[Severity, ...] = Field(
        default="info",
        description="The lowest severity that it gets: info, warning or critical. A list means exactly those.",
    )
    remind_every: Duration | None = Field(
        default=None, examples=["4h"], description="How often an open alarm is sent again. Unset: never."
    )
    messages_per_hour_max: int | None = Field(
        default=None,
        ge=1,
        examples=[60],
        description="Beyond this rate, alarms wait and share a message. Unset: 3,600 for a webhook or Alertmanager, "
        "otherwise 60.",
    )

    @cached_property
    def _sites(self) -> Match:
        return sites_with(self.sites, self.labels)

    @cached_property
    def severities(self) -> list[Severity]:
        """Those that it asks for, the lowest first."""
        given = self.severity
        return [one for one in LEVELS if (LEVELS[one] >= LEVELS[given] if isinstance(given, str) else one in given)]

    @property
    def has_all_sites(self) -> bool:
        """Whether neither `sites` nor `labels` limits this destination."""
        return "*" in self.sites and not self.labels

    def has_site(self, site: str, labels: Labels) -> bool:
        """Whether this destination gets the alarms of a site."""
        return self._sites.has(site, labels)

    def wants(self, rule: str) -> bool:
        """Whether this destination gets the alarms of a rule."""
        return any(is_named(rule, pattern) for pattern in self.rules)

    @field_validator("url")
    @classmethod
    def _check_url(cls, url: SecretStr) -> SecretStr:
        recipients_of(url.get_secret_value())
        return url

    @field_validator("severity", mode="before")
    @classmethod
    def _check_severity(cls, given: object) -> object:
        listed = given if isinstance(given, list | tuple) else [given]
        if not listed or any(one not in [*LEVELS] for one in listed):
            raise ValueError('give "info", "warning" or "critical", or a list of some of them')
        return given

    @model_validator(mode="after")
    def _check_reminders(self) -> Self:
        if self.remind_every and is_alertmanager(self.url.get_secret_value()):
            raise ValueError("Alertmanager sends its own reminders: remove remind_every, and set its repeat_interval")
        return self


def is_named(rule: str, pattern: str) -> bool:
    """Whether a pattern in `rules` names a rule."""
    return rule == pattern or fnmatchcase(rule, pattern)
