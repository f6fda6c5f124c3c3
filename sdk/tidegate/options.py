"""Declares the keyword arguments that are passed on as `**options`, so that a type checker rejects a misspelt one."""

from collections.abc import Mapping
from typing import Literal, TypedDict

from tidegate.hooks import AssignHook, RevokeHook, RewindHook
from tidegate.kafka_settings import ConsumerLimits, Start
from tidegate.reading.mapping_follower import MappingUse
from tidegate.watermarks.report_feed import ReportFeed
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.tls.identity import TlsIdentity


class TableOptions(TypedDict, total=False):
    """The optional arguments of `Consumer` that a `Table` takes too."""

    on_assign: AssignHook | None
    on_revoke: RevokeHook | None
    skip_unreadable: bool
    sparkplug: bool
    mappings: MappingUse
    wait_for_streams: bool
    handler_timeout_s: float | None
    timeout_s: float
    limits: ConsumerLimits | None
    login: Login | None
    tls: TlsIdentity | None
    client_options: Mapping[str, str | int | float | bool] | None


class ConsumerOptions(TableOptions, total=False):
    """All optional arguments of `Consumer`."""

    group: str | None
    start: Start
    auto_commit: bool
    until_end: bool
    on_rewind: RewindHook | None
    completeness: bool | Literal["bridge_clock"] | ReportFeed


class BatchOptions(TypedDict, total=False):
    """The keyword arguments of `Consumer.batches`."""

    bytes_max: int | None
    wait_s: float
    yield_empty: bool


class CommandOptions(TypedDict, total=False):
    """The keyword arguments of `Gateway.send`."""

    expires_s: float
    once: bool
    answer: bool
    topic: str
    retain: bool
    id: str | None
