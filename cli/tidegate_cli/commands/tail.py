"""Implements `tidegate tail`, which prints the events of a stream as they arrive."""

import asyncio
import base64
import json
import os
import stat
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from importlib import import_module
from typing import Annotated, Any, Literal, cast

import typer

from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_admin.units import parse_time
from tidegate_cli.commands.durations import (
    duration_option,
)
from tidegate_cli.commands.failures import ReaderLeftError, stop_when_reader_leaves
from tidegate_cli.commands.terminal import iso_time, printable
from tidegate_cli.commands.tls_options import with_login
from tidegate_runtime.signals import run_until_stopped
from tidegate_wire.errors import ConfigError, TidegateError
lazy from tidegate import Consumer, ConsumerLimits
lazy from tidegate.kafka_settings import Start
lazy from tidegate_runtime.kafka_client.login import Login
lazy from tidegate_values.event import Event, has_protobuf

HELP = """\b
Examples:
  tidegate tail events
  tidegate tail events --from earliest --count 10
  tidegate tail events --from 2026-05-01T06:00 --json | jq .payload

Print the events of a stream as they come, until Ctrl-C. A line is: event time, partition and offset, edge, device,
MQTT topic, payload. Control characters are shown escaped. With --json a line is an object whose payload is
text, or payload_base64 where it is not UTF-8.

With the extra `sparkplug` installed, a Sparkplug B payload is shown as its metrics. With --json they are in the
field sparkplug, or the field sparkplug_error says why they are not.
"""


@with_login
def tail(
    *,
    stream: Annotated[str, typer.Argument(help="The stream to read.", show_default=False)],
    core: Annotated[str, typer.Option(help="Addresses of the core, HOST:PORT[,HOST:PORT...].", metavar="HOST:PORT")],
    begin: Annotated[
        str,
        typer.Option(
            "--from",
            help="Where to start. A time is ISO 8601, in UTC unless it has a zone; 2h means two hours ago.",
            metavar="earliest|latest|TIME",
        ),
    ] = "latest",
    count: Annotated[int | None, typer.Option(min=1, help="Exit after this many events.", show_default=False)] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object per line.")] = False,
    skip_unreadable: Annotated[
        bool, typer.Option("--skip-unreadable", help="Skip and report record batches that can't be read.")
    ] = False,
    timeout: Annotated[float, duration_option("How long to try to reach the core.", s_min=1)] = 10.0,
    login: LoginOptions,
) -> None:
    """Print the events of a stream as they come."""
    stop_when_reader_leaves()
    start = _parse_start(begin)
    import_module("tidegate.consumer")  # a missing extra is reported now, before any task starts
    resolved = login.resolve()
    run_until_stopped(
        _tail(stream, core, start, count, timeout, login=resolved, as_json=as_json, skip_unreadable=skip_unreadable)
    )


def _parse_start(text: str) -> Start:
    if text in ("earliest", "latest"):
        return cast(Literal["earliest", "latest"], text)
    if (time := parse_time(text, datetime.now(UTC))) is None:
        raise ConfigError(f"--from: {text!r} is not earliest, latest or a time such as 2026-05-01T06:00")
    return time


async def _tail(
    stream: str,
    core: str,
    start: Start,
    count: int | None,
    timeout_s: float,
    *,
    login: Login,
    as_json: bool,
    skip_unreadable: bool,
) -> None:
    to_line = _json_line if as_json else _text_line
    left = count
    with _ended_with_stdout():
        async with Consumer(
            stream,
            core=core,
            start=start,
            timeout_s=timeout_s,
            limits=ConsumerLimits(fetch_bytes_max=64 * 1024),  # Apache Kafka does not limit what this decompresses to
            login=login,
            skip_unreadable=skip_unreadable,
            sparkplug=has_protobuf(),
            mappings="ignored",  # it prints payloads, not values
        ) as consumer:
            async for events in consumer.batches():
                shown: Sequence[Event] = events if left is None else events[:left]
                sys.stdout.writelines(map(to_line, shown))
                sys.stdout.flush()
                if left is not None:
                    left -= len(shown)
                    if left == 0:
                        return


def _text_line(event: Event) -> str:
    time = iso_time(event.event_time_ms) or f"{event.event_time_ms} ms"
    who = printable(f"{event.edge or '-'} {event.device or '-'} {event.topic or '-'}")
    return f"{time} {event.partition}:{event.offset} {who} {_payload_text(event)}\n"


def _payload_text(event: Event) -> str:
    try:
        message = event.sparkplug()
    except TidegateError as error:
        return f"{printable(event.payload)} ({printable(_problem(error))})"
    return printable(event.payload if message is None else message.summary())


def _problem(error: TidegateError) -> str:
    return f"{error}: {error.hint}" if error.hint else str(error)


def _json_line(event: Event) -> str:
    fields: dict[str, Any] = {
        "stream": event.stream,
        "partition": event.partition,
        "offset": event.offset,
        "edge": event.edge,
        "device": event.device,
        "topic": event.topic,
        "sequence": event.sequence,
        "event_time": iso_time(event.event_time_ms),
        "event_time_ms": event.event_time_ms,
        "receive_time": None if event.receive_time_ms is None else iso_time(event.receive_time_ms),
    }
    if event.time_quality != "ok":
        fields |= {"time_quality": event.time_quality, "clock_offset_ms": event.clock_offset_ms}
    if event.clock_correction_ms is not None:
        fields["clock_correction_ms"] = event.clock_correction_ms
    try:
        fields["payload"] = event.payload.decode()
    except UnicodeDecodeError:
        fields["payload_base64"] = base64.b64encode(event.payload).decode()
    try:
        if (message := event.sparkplug()) is not None:
            fields["sparkplug"] = message.to_json()
    except TidegateError as error:
        fields["sparkplug_error"] = _problem(error)
    return json.dumps(fields) + "\n"  # ASCII only, so nothing in it can reach a terminal as a command


@contextmanager
def _ended_with_stdout() -> Iterator[None]:
    """Cancel this task when the reader of stdout has gone, even while there is nothing to write.

    Other systems than Linux notice that only at the next write.

    Raises:
        ReaderLeftError: in place of the cancellation.
    """
    descriptor = sys.stdout.fileno()
    if sys.platform != "linux" or not stat.S_ISFIFO(os.fstat(descriptor).st_mode):
        yield
        return
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    assert task is not None
    gone = False

    def stop() -> None:
        nonlocal gone
        gone = True
        loop.remove_reader(descriptor)
        task.cancel()

    loop.add_reader(descriptor, stop)  # the writing end of a pipe becomes "readable" when its other end is closed
    try:
        yield
    except asyncio.CancelledError:
        if gone:
            raise ReaderLeftError from None
        raise
    finally:
        loop.remove_reader(descriptor)
