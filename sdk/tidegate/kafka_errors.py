"""What Kafka's error codes mean to someone who reads a stream."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final, TypeVar

from confluent_kafka import KafkaError, KafkaException, TopicPartition

from tidegate.errors import (
    CommitRefusedError,
    ConfigError,
    IntegrityError,
    RefusedError,
    TidegateError,
    UnknownStreamError,
    UnreachableError,
)
from tidegate.event import StreamPartition

T = TypeVar("T")

_RETRY_S: Final = 0.05

# librdkafka's own codes begin with an underscore; there are no other names for them.
_UNREACHABLE: Final = frozenset(
    {
        KafkaError._TRANSPORT,
        KafkaError._DESTROY_BROKER,  # it drops the bootstrap connection once it knows the nodes
        KafkaError._TIMED_OUT,
        KafkaError._TIMED_OUT_QUEUE,
        KafkaError._ALL_BROKERS_DOWN,
        KafkaError._RESOLVE,
        KafkaError._WAIT_COORD,
        KafkaError.REQUEST_TIMED_OUT,
        KafkaError.COORDINATOR_NOT_AVAILABLE,
        KafkaError.COORDINATOR_LOAD_IN_PROGRESS,
        KafkaError.NOT_COORDINATOR,
        KafkaError.LEADER_NOT_AVAILABLE,
        KafkaError.OFFSET_NOT_AVAILABLE,  # a new leader does not know yet what is committed
        KafkaError.NOT_LEADER_FOR_PARTITION,
        KafkaError.BROKER_NOT_AVAILABLE,
    }
)
_REFUSED: Final = frozenset(
    {
        KafkaError._AUTHENTICATION,
        KafkaError._SSL,
        KafkaError.SASL_AUTHENTICATION_FAILED,
        KafkaError.TOPIC_AUTHORIZATION_FAILED,
        KafkaError.GROUP_AUTHORIZATION_FAILED,
        KafkaError.CLUSTER_AUTHORIZATION_FAILED,
        KafkaError.UNSUPPORTED_VERSION,
    }
)
_LOGIN_CUT_SHORT: Final = ("Local: Broker transport failure", "Local: Timed out")
"""Only its words tell a link that broke during a login from a login that was refused."""

_MISSING_ACLS: Final = {
    KafkaError.TOPIC_AUTHORIZATION_FAILED: "--allow read --stream STREAM",
    KafkaError.GROUP_AUTHORIZATION_FAILED: "--allow read --group GROUP",
    KafkaError.CLUSTER_AUTHORIZATION_FAILED: "--allow describe --cluster",
}
"""What `tidegate acl add` has to be told."""

_NO_LONGER_OURS: Final = frozenset(
    {
        KafkaError.ILLEGAL_GENERATION,
        KafkaError.UNKNOWN_MEMBER_ID,
        KafkaError.REBALANCE_IN_PROGRESS,
        KafkaError.FENCED_INSTANCE_ID,
        KafkaError._ASSIGNMENT_LOST,
    }
)
_UNKNOWN_STREAM: Final = frozenset(
    {
        KafkaError.UNKNOWN_TOPIC_OR_PART,
        KafkaError._UNKNOWN_TOPIC,
        KafkaError._UNKNOWN_PARTITION,
    }
)
_DAMAGED: Final = frozenset({KafkaError._BAD_MSG, KafkaError._BAD_COMPRESSION, KafkaError.INVALID_MSG})


def is_refusal(error: KafkaError) -> bool:
    """Whether trying again is no use: someone must change a right or a setting first."""
    if error.code() == KafkaError._AUTHENTICATION and any(words in error.str() for words in _LOGIN_CUT_SHORT):
        return False
    return error.code() in _REFUSED


def is_about_token_server(error: KafkaError) -> bool:
    """Whether it is OAuth's token that could not be had; librdkafka has no code of its own for that."""
    words = error.str()
    return (
        error.code() == KafkaError._AUTHENTICATION and "token" in words and ("acquire" in words or "retrieve" in words)
    )


def is_passing(error: KafkaError) -> bool:
    """Whether librdkafka mends it by itself, given time."""
    return not error.fatal() and (error.retriable() or error.code() in _UNREACHABLE)


def is_rebalance(error: KafkaError) -> bool:
    """Whether a commit came between two generations of its group: the member has its partitions still."""
    return error.code() == KafkaError.REBALANCE_IN_PROGRESS


def may_pass(error: KafkaError) -> bool:
    """Whether it passes of a stream that is known to be there.

    A node that was not told of it yet does not know a new stream; whether one is gone is asked for on its own.
    """
    return is_passing(error) or error.code() in _UNKNOWN_STREAM


@contextmanager
def unless_it_may_pass() -> Iterator[None]:
    """Leave the block quietly at an error that may pass: for what is tried again later."""
    try:
        yield
    except KafkaException as exception:
        if not may_pass(exception.args[0]):
            raise


def patiently(ask: Callable[[], T], timeout_s: float, passes: Callable[[KafkaError], bool] = is_passing) -> T:
    """Ask again after an error that `passes`, until the time is over."""
    end_s = time.monotonic() + timeout_s
    while True:
        try:
            return ask()
        except KafkaException as exception:
            if time.monotonic() + _RETRY_S >= end_s or not passes(exception.args[0]):
                raise
        time.sleep(_RETRY_S)


def offsets_of(answers: Iterable[TopicPartition]) -> dict[StreamPartition, int]:
    """The offsets in an answer of the client.

    Raises:
        KafkaException: a partition has an error in its place.
    """
    offsets = {}
    for answer in answers:
        if answer.error is not None:
            raise KafkaException(answer.error)
        offsets[StreamPartition(answer.topic, answer.partition)] = answer.offset
    return offsets


@contextmanager
def translated(core: str) -> Iterator[None]:
    """Raise the SDK's errors for those of the Kafka client.

    Raises:
        TidegateError: the one of its subclasses that says what the code means.
    """
    try:
        yield
    except KafkaException as exception:
        raise _translate(exception.args[0], core) from exception


def _translate(error: KafkaError, core: str) -> TidegateError:
    code, words = error.code(), error.str()
    if code in _UNREACHABLE:
        return UnreachableError(
            f"the core at {core} does not answer: {words}",
            hint="is it running, and is the address right? `tidegate core --help` shows how to start one",
        )
    if code == KafkaError._INVALID_ARG:
        return ConfigError(f"client_options: {words}")
    if code in _UNKNOWN_STREAM:
        return UnknownStreamError(f"the core at {core} has no such stream any more: {words}")
    if code in _NO_LONGER_OURS:
        return CommitRefusedError(
            f"the group has moved on: {words}",
            hint="handle events idempotently: those that were not committed are delivered again",
        )
    if code in _DAMAGED:
        return IntegrityError(
            f"a record batch from {core} is damaged: {words}", hint="check the disk and the log of the core node"
        )
    if code in _MISSING_ACLS:
        return RefusedError(
            f"the core at {core} does not allow it: {words}",
            hint=f"an administrator can: tidegate acl add NAME {_MISSING_ACLS[code]} --core {core}",
        )
    if code in _REFUSED:
        return RefusedError(f"the core at {core} refused: {words}", hint="check the credentials and the rights")
    return RefusedError(f"the core at {core} answered with an error: {words} ({error.name()})")
