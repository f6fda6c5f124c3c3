"""The settings that all sinks share: what to read, and in which batches."""

import hashlib
from pathlib import Path
from typing import Final

from pydantic import Field, field_validator

from tidegate_admin.service_names import INSTANCE
from tidegate_admin.settings.reader_settings import ALL_STREAMS as ALL_STREAMS  # noqa: PLC0414 # exported
from tidegate_admin.settings.reader_settings import ReaderSettings, checked_topic_filter
from tidegate_runtime.files import read_text
from tidegate_runtime.kafka_client.client_files import GROUP_PREFIX_KEY, ClientProperties
from tidegate_wire.errors import ConfigError
from tidegate_wire.mqtt.topics import filter_matches

MIB: Final = 1024 * 1024


class SinkSettings(ReaderSettings):
    """The base of each sink's settings."""

    stream: tuple[str, ...] = Field(
        default=(),
        min_length=1,
        examples=[[ALL_STREAMS]],
        description="The streams to copy. The sink waits for a missing stream. * stands for all of your streams, also "
        "later ones. Unset: * for a table or Parquet folder that was new at the sink's first start, otherwise events.",
    )
    topic: tuple[str, ...] = Field(
        default=(),
        examples=[["sensors/+/temperature", "alarms/#"]],
        description="Copy only the events whose MQTT topic matches one of these topic filters. Unset: all events.",
    )
    group: str | None = Field(
        default=None,
        min_length=1,
        examples=["tidegate-sink-reports"],
        description="The consumer group. Sinks in one group share the partitions, so they need the same destination. "
        "Unset: tidegate-sink-KIND- and a hash of the destination, after the name of the reader in client_properties.",
    )
    service_name: str | None = Field(
        default=None,
        pattern=f"^{INSTANCE.pattern}$",
        examples=["archive"],
        description="The name in the commands that `tidegate status` suggests. `install --name` sets it.",
    )
    until_end: bool = Field(default=False, description="Copy the events that the streams hold now, then exit.")
    batch_events_max: int = Field(default=20_000, ge=1, le=5_000_000, description="The most events in one batch.")
    batch_bytes_max: int = Field(
        default=16 * MIB, ge=1_024, le=1024 * MIB, description="A batch is written when its payloads reach this size."
    )
    batch_wait_s: float = Field(
        default=0.2, ge=0.001, le=86_400, description="A batch is written this long after its first event was read."
    )
    session_timeout_ms: int = Field(
        default=10_000,
        ge=1_000,
        le=300_000,
        description="How long the group waits for a sink that crashed before another sink gets its partitions.",
    )
    skip_unreadable: bool = Field(
        default=True, description="Log, count and skip a record batch that can't be decoded. False: exit with code 5."
    )

    def group_prefix(self) -> str:
        """The start of the default group's name, which a file from `tidegate reader add` sets."""
        return ClientProperties.read(self.client_properties).get(GROUP_PREFIX_KEY) if self.client_properties else ""

    def group_for(self, kind: str, identity: str) -> str:
        """The consumer group of a sink of this kind, given its target's `identity`."""
        digest = hashlib.sha256(identity.encode(errors="backslashreplace")).hexdigest()[:8]
        return self.group or f"{self.group_prefix()}tidegate-sink-{kind}-{digest}"

    def selects(self, topic: str) -> bool:
        """Whether the sink copies the events with this MQTT topic."""
        return not self.topic or any(filter_matches(one.split("/"), topic.split("/")) for one in self.topic)

    @field_validator("topic")
    @classmethod
    def _check_topics(cls, filters: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(sorted(set(map(checked_topic_filter, filters))))


class StoringSinkSettings(SinkSettings):
    """The base of the sinks whose destination may be on this machine's disk."""

    disk_free_bytes_min: int | None = Field(
        default=None,
        ge=0,
        le=2**62,
        examples=[4096 * MIB],
        description="The sink pauses while its destination's local disk has less free space. 0 turns that off. "
        "Unset: 2 GiB, or a fifth of a disk below 10 GiB.",
    )


def read_secret(path: Path) -> str:
    """The content of a password file, without its line ending.

    Raises:
        ConfigError: the file can't be read, or is empty.
    """
    secret = read_text(path, bytes_max=MIB).rstrip("\n")
    if not secret:
        raise ConfigError(f"{path} is empty", hint="write the password into it")
    return secret
