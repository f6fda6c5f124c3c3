"""Defines `Alarm`, the record that the alarm service writes when it raises or clears an alarm."""

import re
from typing import Final, Literal, Self

from pydantic import BaseModel, ConfigDict, ValidationError

from tidegate.errors import PayloadError

ALARMS_STREAM: Final = "tidegate.alarms"
"""Has a record for each raise and each clear. The key is the alarm's id."""
OPEN_ALARMS_STREAM: Final = "tidegate.alarms.open"
"""A compacted stream with the raise of each open alarm. A clear deletes the key."""
ALARMS_STATE_STREAM: Final = "tidegate.alarms.state"
"""Only the service and the commands of `tidegate alarms` use this."""
ALARMS_GROUP: Final = "tidegate-alarms"
"""The consumer group of the service's instances. The member that is assigned `ALARMS_STREAM` is the active one."""
STATUS_RULE: Final = "status"
"""The rule of the alarms that are about the gateway itself, or about a sensor to which a rule can't be applied."""
NOT_WATCHED_NOTICE: Final = "anybody about some sensors"
"""The kind of the service's notices about rules and recipients."""

Severity = Literal["info", "warning", "critical"]
"""From the lowest to the highest."""


class Alarm(BaseModel):
    """The raise or the clear of an alarm. Times are in ms since the Unix epoch. Its texts may come from a device."""

    model_config = ConfigDict(frozen=True)

    id: str
    """The same in the raise and the clear, whichever instance of the service writes them."""
    state: Literal["raised", "cleared"]
    rule: str
    text: str
    """What is wrong, such as `celsius is above -15`."""
    site: str = ""
    topic: str = ""
    device: str = ""
    """Empty if the topic alone identifies the sensor."""
    field: str = ""
    """The value's name. For the rule `status`, it is the subject and the kind of the problem."""
    value: bool | int | float | str | None = None
    """The sensor's value when the alarm was raised or cleared."""
    peak: float | None = None
    """The value that was furthest beyond the limit."""
    began_ms: int
    """When the condition began."""
    raised_ms: int
    """When it had lasted for as long as the rule asks."""
    ended_ms: int | None = None
    """When it ended. In a clear, None means that no end was seen, and `reason` says why the alarm was closed."""
    reason: str = ""
    """With `ended_ms`, it is set only if the rule's guard has ended the alarm."""
    late: bool = False
    """Whether the service learned of it only afterwards, usually because the site was offline."""
    written_ms: int = 0
    unit: str = ""
    """The unit of `value` and `peak`, if the payload or a mapping gives one."""
    hint: str = ""
    """The end of `text` that tells an operator what to do. The rest belongs to the rule `status`."""
    unapplied_rules: tuple[str, ...] = ()
    """The rules that are not being applied because of this problem."""
    unwatched_sensors: tuple[str, ...] = ()
    """The first of the sensors that are not watched during a site's outage."""
    unwatched_count: int = 0
    """How many there are in all."""
    muted_until_ms: int | None = None
    """When the alarm's mute ends. It is set only in `OPEN_ALARMS_STREAM` and by `tidegate alarms list`."""
    sites: tuple[str, ...] = ()
    """The first of the sites that a summary by rule is about."""
    latest_value: bool | int | float | str | None = None
    latest_ms: int | None = None
    """The sensor's last usable value since the raise, and its time."""
    not_judged: str = ""
    """Why the rule does not judge the sensor now, so that the alarm can't clear."""
    recipients: tuple[str, ...] | None = None
    """The names of the destinations that get it. These four fields are set only for an alarm that is already open."""
    sensor_name: str = ""
    """The name that the operator or a mapping gives the sensor, if any. It may change while the alarm is open."""
    severity: Severity = "critical"
    message: str = ""
    """What the rule tells the recipient to do."""

    @property
    def display_name(self) -> str:
        """What people call the sensor: `sensor_name`, or else `sensor`."""
        return self.sensor_name or self.sensor

    @property
    def sensor(self) -> str:
        """The topic, followed by the device unless the topic already names it."""
        is_named_by_topic = set(re.split("[,/]", self.device)) <= {"", *self.topic.split("/")}
        return self.topic if is_named_by_topic else f"{self.topic} {self.device}".strip()

    def encode(self) -> bytes:
        """Return the record's value, which is JSON."""
        return self.model_dump_json().encode()

    @classmethod
    def decode(cls, payload: bytes) -> Self:
        """Read a record's value.

        Raises:
            PayloadError: it is not an alarm.
        """
        try:
            return cls.model_validate_json(payload)
        except ValidationError as error:
            first = error.errors()[0]
            raise PayloadError(
                f"the record is not an alarm: {'.'.join(map(str, first['loc']))} {first['msg']}"
            ) from error
