"""The alarm service's settings."""

from __future__ import annotations

from collections import Counter
from typing import Self

from pydantic import Field, model_validator

from tidegate.alarms import STATUS_RULE
from tidegate_admin.settings.reader_settings import ALL_STREAMS, ReaderSettings
from tidegate_admin.sites.labels import nearest
from tidegate_alarms.notify import Notify, is_named
from tidegate_alarms.rules import Duration, Rule


class AlarmSettings(ReaderSettings):
    """The settings of `tidegate alarms`."""

    stream: tuple[str, ...] = Field(
        default=(ALL_STREAMS,),
        min_length=1,
        description="The streams that the rules apply to. * stands for all of your streams, also later ones.",
    )
    status_after: Duration = Field(
        default="5m",
        description="A problem that `tidegate status` finds becomes an alarm once it has lasted this long.",
    )
    forget_after: Duration = Field(
        default="30d", description="A sensor that is silent this long, beyond its rules' times, has its alarms closed."
    )
    time_zone: str = Field(default="UTC", description="The zone of the times in messages, such as Europe/Berlin.")
    series_max: int = Field(
        default=1_000_000, ge=2, description="The most fields of sensors that are watched. One site may have half."
    )
    alarm: tuple[Rule, ...] = Field(default=(), max_length=10_000, description="The rules.")
    notify: tuple[Notify, ...] = Field(default=(), max_length=100, description="Where notifications go.")

    @property
    def may_match_sparkplug(self) -> bool:
        """Whether the service must follow Sparkplug B births, which costs time for every event."""
        return any(rule.topic.startswith(("spBv1.0/", "+", "#")) for rule in self.alarm)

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
