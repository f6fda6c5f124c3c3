"""Holds one reader's librdkafka client and its helpers, and can replace them."""

import asyncio
import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from confluent_kafka import Consumer as KafkaConsumer
from confluent_kafka import KafkaError, KafkaException, TopicPartition

from tidegate import kafka_errors, kafka_settings
from tidegate.errors import TidegateError
from tidegate.kafka_settings import ReaderOptions
from tidegate.reading.commit_watch import CommitWatch, StuckCommitError, in_background
from tidegate.reading.group_offsets import GroupOffsets
from tidegate.reading.offset_lookup import OffsetLookup
from tidegate.reading.stream_discovery import StreamDiscovery
from tidegate.rollback.commit_record import CommitRecord
from tidegate.rollback.jump_lookup import JumpLookup
from tidegate_runtime.backoff import Backoff
from tidegate_values.event import StreamPartition
lazy from tidegate.kafka_admin import KafkaAdmin, groups

_ANSWER_S: Final = Backoff(first=0.5, longest=float("inf"))
"""How long to wait for the first answer before checking whether the core has refused the client."""

_log = logging.getLogger("tidegate.consumer")


class ReaderConnection:
    """Runs on the reader's thread. `on_lost` is called inside a poll, whenever a connection has failed."""

    def __init__(self, options: ReaderOptions, stop: threading.Event, *, wait_for_streams: bool) -> None:
        self.options = options
        self.stop = stop
        self.is_stopping = False
        """Whether the application has asked its loop to end."""
        self.member_id: str | None = None
        """As of the last assignment. A client whose commit hangs can't be asked."""
        self.on_lost: Callable[[], None] = lambda: None
        self.is_reading = False
        """Whether any partition is assigned."""
        self.failure: KafkaError | None = None
        self.is_down = True  # until the first answer; never answering is an error, not a warning
        self.polled_s = time.monotonic()
        self.identity = kafka_errors.Client(
            options.core, kafka_settings.login_of(options), options.streams, options.group
        )
        self.jumps = JumpLookup(options)
        self._has_connected = False
        self._create_client()
        self.discovery = StreamDiscovery(self.client, options, self.identity, wait_for_streams=wait_for_streams)

    def is_ending(self) -> bool:
        """Whether the consumer will read no more events."""
        return self.is_stopping or self.stop.is_set()

    def close_client(self) -> None:
        """Close the client. A member first waits for its commits, and finishes in the background if one hangs."""
        if self.options.group is None:
            self.client.close()
            return
        try:
            self.commits.call(self.client.close)
        except StuckCommitError:
            _log.warning("the core at %s has not confirmed that this consumer has left its group", self.options.core)

    def replace_client(self) -> None:
        """Close the client, which leaves its group, and create one that knows nothing of the cluster."""
        annotation, partitions = self.group_offsets.annotation, self.offsets.first_partitions
        if self.commits.is_stuck:
            in_background(partial(self._abandon, self.client, self.commits, self.member_id))
        else:
            member_id = self.client.memberid()
            self.close_client()
            self._remove_member(member_id)
        self.options = replace(self.options, start="earliest")  # the group's start offsets may be lost too
        self._create_client()
        self.group_offsets.annotation, self.offsets.first_partitions = annotation, partitions
        self.discovery.use(self.client)

    def _abandon(self, client: KafkaConsumer, commits: CommitWatch, member_id: str | None) -> None:
        """Removing the member frees its partitions, and makes the group refuse its commit."""
        self._remove_member(member_id)
        commits.wait_until_idle()
        client.close()

    def _remove_member(self, member_id: str | None) -> None:
        can_log_in = not kafka_settings.sets_security(self.options.client_options)
        if self.options.group is not None and member_id and can_log_in:
            asyncio.run(self._end_session(self.options.group, member_id))

    async def _end_session(self, group: str, member_id: str) -> None:
        """Repeat a closed client's LeaveGroup. librdkafka sends it only once, even if the coordinator has moved."""
        try:
            async with KafkaAdmin(self.options.core, login=kafka_settings.login_of(self.options)) as admin:
                await groups.remove_member(admin, group, member_id)
        except TidegateError as error:
            _log.warning("the group may wait until this consumer's earlier session has expired: %s", error)

    def _create_client(self) -> None:
        self.commits: CommitWatch = CommitWatch(self.options, self.is_ending)
        callbacks = {"error_cb": partial(self._on_error, self.commits), "on_commit": self.commits.on_commit}
        settings = kafka_settings.configuration(self.options) | callbacks
        with kafka_errors.translated(self.identity):
            self.client = KafkaConsumer(settings, logger=kafka_settings.LibrdkafkaLog())
        self.offsets = OffsetLookup(self.client, self.options, self.stop, lambda: self.is_reading)
        self.group_offsets: GroupOffsets = GroupOffsets(self.client, self.options, self.offsets, self.commits)

    def connect(self, timeout_s: float) -> None:
        """Wait until the core answers. librdkafka reports a refused login only to a poll, and keeps retrying."""
        end_s = time.monotonic() + timeout_s
        wait_s = _ANSWER_S.first
        with kafka_errors.translated(self.identity):
            while True:
                try:
                    self.client.list_topics(timeout=max(min(wait_s, end_s - time.monotonic()), 0.0))
                except KafkaException as error:
                    self.client.poll(0)
                    is_last_try = time.monotonic() >= end_s
                    if not self.stop.is_set() and not kafka_settings.sets_security(self.options.client_options):
                        kafka_errors.raise_if_misconfigured(self.identity, self.failure, is_last_try=is_last_try)
                    if self.failure is not None:
                        raise KafkaException(self.failure) from error
                    if is_last_try or self.stop.is_set():
                        raise
                    wait_s = _ANSWER_S.after(wait_s)  # a slow link needs one long wait, not several short ones
                else:
                    self._has_connected = True
                    return

    def group_records(self, partitions: Sequence[StreamPartition]) -> Mapping[StreamPartition, CommitRecord] | None:
        """See `GroupOffsets.records`."""
        return self.group_offsets.records(partitions)

    def fetched_range(self, partition: StreamPartition) -> tuple[int, int]:
        """The first and end offsets from the last Fetch, or negative numbers."""
        return self.client.get_watermark_offsets(TopicPartition(*partition), cached=True)

    def _on_error(self, commits: CommitWatch, error: KafkaError) -> None:
        if commits.is_stuck:  # an abandoned client
            return
        if error.code() in (KafkaError._ALL_BROKERS_DOWN, KafkaError._TRANSPORT):
            self.on_lost()
        if error.code() == KafkaError._ALL_BROKERS_DOWN and not self.is_down:
            self.is_down = True
            _log.warning("the core at %s does not answer; retrying", self.options.core)
        elif self._has_connected and kafka_errors.is_about_token_server(error):
            _log.warning("the login's token can't be renewed; retrying: %s", error.str())
        elif error.fatal() or (kafka_errors.is_refusal(error) and not self.is_about_no_group(error)):
            self.failure = error

    def is_about_no_group(self, error: KafkaError) -> bool:
        """Whether this is a group error without a group.

        librdkafka looks for a coordinator anyway, and may be refused.
        """
        return self.options.group is None and error.code() == KafkaError.GROUP_AUTHORIZATION_FAILED
