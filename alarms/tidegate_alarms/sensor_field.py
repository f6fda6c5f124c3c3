"""Names one field of one sensor, in the records and the ids of its alarms. It does no I/O."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any, Final

from pydantic import Field

from tidegate.alarms import STATUS_RULE, Alarm
from tidegate_alarms.episodes import Change, Episode, alarm_id
from tidegate_alarms.plan import TEXT_CHARS_MAX
from tidegate_values.mapping_fields import ALWAYS_MS
from tidegate_values.payloads import WHOLE_PAYLOAD
from tidegate_values.sensors.sender import Sender, Sensor, path_of

CLIENT_SEPARATOR: Final = "\0"
"""With `per_client` in a rule, it joins a declared device and its client id."""


@dataclass(slots=True, eq=False)
class SensorField:
    """What a series is about."""

    site: str
    topic: str
    client: str
    device: str
    source: str
    """The names in its alarms. The client and the device are empty unless they tell the topic's sensors apart."""
    name: str
    sender: Sender | None = None
    """That of the last value."""
    since_ms: int = ALWAYS_MS
    """The period of the sensor's name in which that value lies."""
    sensor: Annotated[Sensor | None, Field(exclude=True)] = None
    display_name: str = field(default="", kw_only=True)
    """What the operator or a mapping calls the sensor. It is in no id."""

    def belong_to(self, sensor: Sensor, *, per_client: bool | None, has_other_clients: bool) -> None:
        """Take the names of the sensor. `per_client` is the rules' setting.

        An alarm names a client id only where that is needed, so that a mute or a route for the topic alone covers it.
        """
        self.sensor, self.sender, self.topic = sensor, sensor.sender, sensor.sender.topic
        name, has_both, _ = sensor.device.partition(CLIENT_SEPARATOR)
        is_client = not (sensor.is_named or has_both) and (per_client or not sensor.sender.is_own)
        is_telling = bool(per_client or has_other_clients or self.client)
        self.client, self.device = (sensor.parts[0] if is_telling else "", "") if is_client else ("", name)
        self.source, self.since_ms = sensor.source, sensor.since_ms

    def call(self, name: str, *, with_source: bool) -> None:
        """Take the sensor's display name. Its source can tell it from the others on its topic."""
        self.display_name = self._followed_by(name, self.source) if with_source else name

    @property
    def sensor_name(self) -> str:
        """The display name, followed by the device or the client if the topic has several."""
        return self._followed_by(self.display_name, self.device or self.client)

    def _followed_by(self, name: str, detail: str) -> str:
        is_needed = name and detail != name and not set(re.split("[,/]", detail)) <= {"", *self.topic.split("/")}
        return f"{name} {detail}"[:TEXT_CHARS_MAX] if is_needed else name

    def subject(self) -> Alarm:
        """Return a record that only names the sensor."""
        return self._alarm(Episode("", 0), is_clear=False, rule="", text="", field=self.name)

    def not_judged(self, rules: Sequence[str], from_ms: int, to_ms: int, why: str) -> Iterator[Change]:
        """Report a past period in which these rules may have missed alarms, as an alarm that is over at once.

        `why` completes "because". The id depends on the rules and `from_ms`, so report each period only once.
        """
        episode = Episode(self.alarm_id(STATUS_RULE, *rules, from_ms), from_ms, raised_ms=to_ms, ended_ms=to_ms)
        problem = f"{'the sensor' if self.name in ('', WHOLE_PAYLOAD) else self.name} was not judged"
        text = f"{problem}, because {why}. Alarms of {', '.join(map(repr, rules))} may be missing."
        fields = {"rule": STATUS_RULE, "field": problem, "text": text, "unapplied_rules": rules}
        yield Change(self._alarm(episode, is_clear=False, **fields), to_ms)
        yield Change(self._alarm(episode, is_clear=True, reason=why, **fields), to_ms)

    def _alarm(self, episode: Episode, *, is_clear: bool, **fields: Any) -> Alarm:
        return Alarm(
            id=episode.id,
            state="cleared" if is_clear else "raised",
            site=self.site,
            topic=self.topic[:TEXT_CHARS_MAX],
            device=path_of(self.device or self.client, self.source)[:TEXT_CHARS_MAX],
            sensor_name=self.sensor_name,
            peak=episode.peak,
            began_ms=episode.began_ms,
            raised_ms=episode.raised_ms or 0,
            ended_ms=episode.ended_ms if is_clear else None,
            **fields,
        )

    def alarm_id(self, rule: str, *when: object) -> str:
        """Return the id of a rule's alarm that begins at this moment."""
        return alarm_id(rule, self.site, self.topic, self.client, self.device, self.source, self.name, *when)
