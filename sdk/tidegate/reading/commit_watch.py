"""Limits the wait for librdkafka's commits, which have no timeout and can hang after a coordinator has died.

The application stops waiting after `timeout_s`, but the reader's thread waits an outage out, so that no later commit
overtakes this one. It gives a commit up only if the consumer is ending, or if the group answers another client.
The client can't be used after that, because confluent-kafka lets each call wait for the one before.
"""

import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import closing
from typing import Any, Final

from confluent_kafka import Consumer as KafkaConsumer
from confluent_kafka import KafkaError, KafkaException, TopicPartition

from tidegate import kafka_settings
from tidegate.errors import UnreachableError
from tidegate.kafka_settings import ReaderOptions

STUCK_S: Final = 30.0
"""How long the group must have answered. librdkafka may take a third of that to reconnect."""
_PROBE_S: Final = 5.0
_STEP_S: Final = 0.1

_log = logging.getLogger("tidegate.consumer")


class StuckCommitError(UnreachableError):
    """A commit was given up, and its client must be replaced."""


class CommitWatch:
    """Watches one client, from the reader's thread."""

    def __init__(self, options: ReaderOptions, is_ending: Callable[[], bool]) -> None:
        self.is_stuck = False
        self._options, self._is_ending = options, is_ending
        self._call: Future[Any] | None = None
        self._unanswered_s: float | None = None
        self._probe_at_s = 0.0
        self._answering_s: float | None = None

    def call[T](self, function: Callable[[], T]) -> T:
        """Make a call that waits for a commit, but not from one of the client's callbacks.

        Raises:
            StuckCommitError: it was given up.
        """
        call = in_background(function)
        self._call, began_s = call, time.monotonic()
        while not wait([call], _STEP_S).done:
            if self._is_overdue(began_s) and not call.done():
                raise self._give_up(began_s)
        return call.result()

    def wait_until_idle(self) -> None:
        """Block until the last call has returned, which may be never. Closing a client under a call can crash."""
        wait([self._call] if self._call else [])

    def expect_answer(self) -> None:
        """Note an asynchronous commit. The member does not rejoin its group until that has ended."""
        self._unanswered_s = time.monotonic()

    def on_commit(self, error: KafkaError | None, _partitions: list[TopicPartition]) -> None:
        """Take the result of an asynchronous commit."""
        if error is not None and self._unanswered_s is not None:
            _log.warning("a commit failed, so the last events of revoked partitions will be delivered again: %s", error)
        self._unanswered_s = None

    def check(self) -> None:
        """Raise `StuckCommitError` if the asynchronous commit is given up."""
        if self._unanswered_s is not None and self._is_overdue(self._unanswered_s):
            raise self._give_up(self._unanswered_s)

    def _is_overdue(self, began_s: float) -> bool:
        now_s = time.monotonic()
        if now_s - began_s < self._options.timeout_s:
            return False
        if self._is_ending():
            return True
        if now_s < self._probe_at_s:
            return False
        if not self._group_answers():
            self._answering_s = None
        elif self._answering_s is None or self._answering_s < began_s:
            self._answering_s = now_s
        self._probe_at_s = time.monotonic() + _PROBE_S
        return self._answering_s is not None and now_s - self._answering_s >= STUCK_S

    def _group_answers(self) -> bool:
        settings = kafka_settings.configuration(self._options)
        try:
            with closing(KafkaConsumer(settings, logger=kafka_settings.LibrdkafkaLog())) as client:
                client.committed([TopicPartition(self._options.streams[0], 0)], timeout=_PROBE_S)
        except KafkaException:
            return False
        return True

    def _give_up(self, began_s: float) -> StuckCommitError:
        self.is_stuck = True
        return StuckCommitError(
            f"the core at {self._options.core} has not finished a commit of the group {self._options.group!r} within "
            f"{time.monotonic() - began_s:.0f} s, so the offsets may or may not have been stored",
            hint="the group resumes at its stored offsets, so events may be delivered again; run `tidegate status`",
        )


def in_background[T](function: Callable[[], T]) -> Future[T]:
    """Run a function on a thread that, unlike an executor's, does not keep the process from exiting."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(function())
        except Exception as error:  # the future passes it on
            future.set_exception(error)

    try:
        threading.Thread(target=run, name="tidegate-consumer-commit", daemon=True).start()
    except RuntimeError:  # the interpreter is exiting
        run()
    return future
