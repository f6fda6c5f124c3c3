"""Turns the options of `tidegate stream` into topic settings, and tells which changes can delete events. No I/O."""

import re
from collections.abc import Mapping, Sequence
from typing import Final

from tidegate_admin.units import UNLIMITED, format_duration, format_size, parse_duration_ms, parse_size_bytes
from tidegate_runtime.kafka_client.topic_settings import ANY_CLIENT
from tidegate_wire.errors import ConfigError

RETENTION_MS: Final = "retention.ms"
RETENTION_BYTES: Final = "retention.bytes"
CLEANUP_POLICY: Final = "cleanup.policy"

PARTITIONS: Final = 4
"""The default number of partitions, which is also that of a bridge's `stream_partitions`."""

_STREAM_NAME: Final = re.compile(r"[A-Za-z0-9._-]{1,249}")
_SETTING_NAME: Final = re.compile(r"[\w.-]{1,255}", re.ASCII)
_INTEGER: Final = re.compile(r"-?[0-9]{1,19}")
_VALUE_CHARS_MAX: Final = 8_000


def check_name(name: str) -> None:
    """Raise ConfigError if no Kafka cluster can have a stream of this name."""
    if not _STREAM_NAME.fullmatch(name) or name in {".", ".."}:
        raise ConfigError(f"{name!r} is not a stream name", hint="use up to 249 letters, digits, '.', '_' and '-'")


def is_internal(name: str) -> bool:
    """Whether Tidegate or the cluster keeps its own state in this stream."""
    return name.startswith(("tidegate.", "__"))


def check_not_internal(name: str, *, force: bool) -> None:
    """Raise ConfigError for a stream with the gateway's own state, unless the operator insists."""
    if is_internal(name) and not force:
        raise ConfigError(
            f"the gateway keeps its own state in {name}, and may lose events or revocations without it",
            hint="read `tidegate manual development/stream-formats`, and give --force if you are sure",
        )


def parse_move(text: str) -> tuple[int, tuple[int, ...]]:
    """Parse `PARTITION=NODE,NODE...`, or raise ConfigError."""
    if not re.fullmatch(r"[0-9]{1,9}=[0-9]{1,9}(,[0-9]{1,9})*", text):
        raise ConfigError(f"{text!r} is not PARTITION=NODE,NODE...", hint="0=4,2,3 moves partition 0 to three nodes")
    partition, *nodes = map(int, re.split("[=,]", text))
    return partition, tuple(nodes)


def settings_from(
    retention: str | None, retention_size: str | None, assignments: Sequence[str], unset: Sequence[str] = ()
) -> dict[str, str | None]:
    """Return the topic settings that the options ask for. None restores a default.

    Raises:
        ConfigError: an option is malformed, or two of them name the same setting.
    """
    defaults = [(name, ANY_CLIENT.get(name)) for name in unset]  # the cluster's default codec is not a new stream's
    pairs: list[tuple[str, str | None]] = [*map(_assignment, assignments), *defaults]
    if retention is not None:
        pairs.append((RETENTION_MS, str(parse_duration_ms(retention, "--retention"))))
    if retention_size is not None:
        pairs.append((RETENTION_BYTES, str(parse_size_bytes(retention_size, "--retention-size"))))
    settings: dict[str, str | None] = {}
    for name, value in pairs:
        if not _SETTING_NAME.fullmatch(name):
            raise ConfigError(f"{name!r} is not the name of a topic setting", hint="an example is segment.ms")
        if settings.setdefault(name, value) != value:
            raise ConfigError(f"{name} is given twice, with different values", hint="give only one")
    return settings


def _assignment(text: str) -> tuple[str, str]:
    name, equals, value = (part.strip() for part in text.partition("="))
    if not equals or not value.isprintable() or len(value) > _VALUE_CHARS_MAX:
        raise ConfigError(f"--set: {text[:100]!r} is not NAME=VALUE", hint="for example, --set cleanup.policy=compact")
    if not _INTEGER.fullmatch(value) and name.endswith((".ms", ".bytes")):
        parse = parse_duration_ms if name.endswith(".ms") else parse_size_bytes
        value = str(parse(value, f"--set {name}"))
    return name, value


def risks(current: Mapping[str, str], changes: Mapping[str, str | None]) -> list[str]:
    """Return a sentence for each change that may delete events. A value that is not known counts as a risk."""
    found = []
    for name, what, text_of in (
        (RETENTION_MS, "Events that are older than {} will be deleted.", format_duration),
        (RETENTION_BYTES, "The oldest events will be deleted until each partition holds about {}.", format_size),
    ):
        if name not in changes:
            continue
        old, new = integer(current.get(name)), integer(changes[name])
        if new is None:
            found.append(f"If the cluster's default {name} is lower, events will be deleted.")
        elif new > UNLIMITED and (old is None or old <= UNLIMITED or new < old):
            found.append(what.format(text_of(new)))
    if CLEANUP_POLICY in changes:
        added = _policies(changes[CLEANUP_POLICY] or "compact,delete") - _policies(current.get(CLEANUP_POLICY, ""))
        if "compact" in added and changes[CLEANUP_POLICY] is not None:
            found.append("Compaction will delete all but the last event of each device name, across all sites.")
        if "delete" in added:
            found.append("Events that are past the stream's retention will be deleted.")
    return found


def _policies(text: str) -> set[str]:
    return set(re.findall(r"\w+", text.lower()))


def integer(text: str | None) -> int | None:
    """Return a setting's value as a number, or None if it is missing or is not a number."""
    return int(text) if text is not None and _INTEGER.fullmatch(text) else None


def retention_text(settings: Mapping[str, str]) -> str:
    """Say briefly how long a stream keeps events, such as `30d` or `7d or 1GiB a partition`."""
    time_ms, size_bytes = integer(settings.get(RETENTION_MS)), integer(settings.get(RETENTION_BYTES))
    if time_ms is None:
        return "-"
    policies = _policies(settings.get(CLEANUP_POLICY, "delete"))
    limits = [format_duration(time_ms)] if time_ms > UNLIMITED else []
    limits += [f"{format_size(size_bytes)} a partition"] if size_bytes is not None and size_bytes > UNLIMITED else []
    words = [" or ".join(limits)] if limits and "delete" in policies else []
    if "compact" in policies:
        words.append("compacted")
    return ", ".join(words) or "forever"
