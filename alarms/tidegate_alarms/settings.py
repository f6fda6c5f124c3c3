"""The alarm service's settings."""

from collections import Counter
from contextlib import suppress
from datetime import UTC, tzinfo
from functools import cached_property
from typing import Self
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from pydantic import BaseModel, ConfigDict, Field, SecretStr, field_validator, model_validator

from tidegate.alarms import STATUS_RULE
from tidegate.errors import ConfigError
from tidegate_admin.fleet.sites.labels import nearest
from tidegate_admin.settings.reader_settings import ALL_STREAMS, ReaderSettings
from tidegate_alarms.heartbeat import Heartbeat
from tidegate_alarms.notify import Notify, is_named
from tidegate_alarms.rules import Rule
from tidegate_alarms.setting_types import Duration, LabelTable, Texts, duration_ms, sites_with
from tidegate_runtime.desired.scope import Labels, Match


class Offline(BaseModel):
    """One `[[offline]]` table."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    lasts: Duration = Field(alias="for", examples=["14h"], description="A shorter outage of such a site is no alarm.")
    sites: Texts = Field(default=("*",), min_length=1, description="The sites' names, in which * matches any text.")
    labels: LabelTable = Field(
        default={}, examples=[{"hours": "daytime"}], description="The labels that a site must have."
    )

    @cached_property
    def match(self) -> Match:
        """The sites that it is for."""
        return sites_with(self.sites, self.labels)


class AlarmSettings(ReaderSettings):
    """The settings of `tidegate alarms`."""

    stream: tuple[str, ...] = Field(
        default=(ALL_STREAMS,),
        min_length=1,
        description="The streams that the rules apply to. * stands for all of your streams, also later ones.",
    )
    status_after: Duration = Field(
        default="5m",
        description="A failed probe, or what `tidegate status` finds, becomes an alarm once it has lasted this long.",
    )
    forget_after: Duration = Field(
        default="30d", description="A sensor that is silent this long, beyond its rules' times, has its alarms closed."
    )
    time_zone: str = Field(default="UTC", description="The zone of the times in messages, such as Europe/Berlin.")
    heartbeat_url: SecretStr | None = Field(
        default=None,
        examples=["https://monitor.example/ping/TOKEN"],
        description="An outside monitor's URL. It is called only while rules are applied and alarms reach somebody. "
        "With post+ before it, the call is a POST.",
    )
    heartbeat_interval: Duration = Field(default="30s", description="The pause between two calls of heartbeat_url.")
    series_max: int = Field(
        default=1_000_000, ge=2, description="The most fields of sensors that are watched. One site may have half."
    )
    alarm: tuple[Rule, ...] = Field(default=(), max_length=10_000, description="The rules.")
    notify: tuple[Notify, ...] = Field(default=(), max_length=100, description="Where notifications go.")
    offline: tuple[Offline, ...] = Field(
        default=(), max_length=100, description="How long sites may be offline. The first table that fits counts."
    )

    def offline_ms(self, site: str, labels: Labels) -> int | None:
        """Return how long a site may be offline, if a table says so."""
        return next((duration_ms(one.lasts) for one in self.offline if one.match.has(site, labels)), None)

    @property
    def zone(self) -> tzinfo:
        """The setting `time_zone`."""
        return zone_named(self.time_zone)

    @property
    def may_match_sparkplug(self) -> bool:
        """Whether the service must follow Sparkplug B births, which costs time for every event."""
        rules = (one for rule in self.alarm for one in (rule, rule.guard_rule) if one)
        return any(topic.startswith(("spBv1.0/", "+", "#")) for rule in rules for topic in rule.topics)

    @field_validator("time_zone")
    @classmethod
    def _check_zone(cls, name: str) -> str:
        try:
            zone_named(name)
        except ConfigError:
            raise ValueError(f"{name!r} is not a time zone, such as Europe/Berlin or UTC") from None
        return name

    @field_validator("heartbeat_url")
    @classmethod
    def _check_heartbeat_url(cls, url: SecretStr | None) -> SecretStr | None:
        if url is not None:
            Heartbeat(url.get_secret_value())
        return url

    @field_validator("heartbeat_interval")
    @classmethod
    def _check_heartbeat_interval(cls, interval: str) -> str:
        if duration_ms(interval) < 1000:
            raise ValueError(f'{interval!r} is too short: give at least "1s"')
        return interval

    @model_validator(mode="after")
    def _check_names(self) -> Self:
        names = Counter([STATUS_RULE, *(rule.name for rule in self.alarm)])
        if twice := [name for name, count in names.items() if count > 1]:
            raise ValueError(f"two rules are named {twice[0]!r}: give each its own name")
        if len({one.url for one in self.notify}) < len(self.notify):
            raise ValueError("two [[notify]] tables have the same url: list all of its rules in one")
        for pattern in (pattern for one in self.notify for pattern in one.rules):
            if not any(is_named(name, pattern) for name in names):
                raise ValueError(
                    f"[[notify]] names the rule {pattern!r}, which does not exist{nearest(pattern, names)}"
                )
        return self


def zone_named(name: str) -> tzinfo:
    """Return a time zone. Raises `ConfigError`."""
    with suppress(ZoneInfoNotFoundError, ValueError, OSError):
        return UTC if name == "UTC" else ZoneInfo(name)
    raise ConfigError(f"this machine knows no time zone {name!r}", hint="install tzdata, or give --time-zone UTC")
