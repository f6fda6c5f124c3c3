"""Keeps a slow application in its consumer group, and logs which event it is working on."""

import logging
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from tidegate.kafka_settings import ReaderOptions
from tidegate.reading.call_queue import CallQueue
from tidegate.reading.kafka_reader import KafkaReader
from tidegate_values.event import Event

_MAX_POLL_INTERVAL_MS: Final = 300_000
"""librdkafka's default: a member that does not poll for this long is removed from its group."""

_log = logging.getLogger("tidegate.consumer")


class Activity(NamedTuple):
    """What the application is doing."""

    polled_s: float
    is_waiting: bool
    """Whether it is waiting for the next event."""
    in_hand: Sequence[Event]


def watch_handler(
    options: ReaderOptions,
    reader: KafkaReader,
    thread: CallQueue,
    activity: Callable[[], Activity],
    handler_timeout_s: float | None,
) -> None:
    """Run until the reader stops. It needs a thread of its own, because a handler may block the event loop.

    It polls only when `max.poll.interval.ms` is about to expire. Until then a rebalance waits for the current event, so
    that the event is not handled twice.
    """
    patience_s = float(options.client_options.get("max.poll.interval.ms", _MAX_POLL_INTERVAL_MS)) / 1000
    named_s = 0.0
    while not reader.stop.wait(patience_s / 4):
        now_s, (polled_s, is_waiting, in_hand) = time.monotonic(), activity()
        busy_s = now_s - polled_s
        holds_on = handler_timeout_s is None or busy_s < handler_timeout_s
        if min(busy_s, now_s - named_s) >= patience_s and not is_waiting:
            named_s = now_s
            outcome = (
                "its partitions are not being read"
                if holds_on
                else "after handler_timeout_s, other members take over its partitions"
            )
            _log.warning(
                "group %r: no event was asked for in %.0f s, since %s; %s",
                options.group,
                busy_s,
                _describe(in_hand),
                outcome,
            )
        if holds_on and busy_s >= patience_s / 4:
            with suppress(RuntimeError):  # the consumer was just closed
                thread.submit(lambda: None if reader.stop.is_set() else reader.stay_in_group()).result()


def _describe(events: Sequence[Event]) -> str:
    if not events:
        return "the last wait for one"
    first, more = events[0], f" and {len(events) - 1} more" if len(events) > 1 else ""
    return f"{first.stream}[{first.partition}] offset {first.offset} of device {first.device!r}{more}"
