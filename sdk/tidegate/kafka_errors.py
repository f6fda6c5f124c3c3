"""Classifies librdkafka's errors, and translates them into the SDK's errors."""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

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
from tidegate_runtime.address import Address, AddressError
from tidegate_runtime.kafka_client.diagnosis import diagnose
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.kafka_client.rights import DESCRIBE_CLUSTER, Right, grant_hint, principal
from tidegate_values.event import StreamPartition

_RETRY_S: Final = 0.05

# librdkafka's own codes begin with an underscore; there are no other names for them.
_OTHER_VERSION: Final = frozenset({KafkaError._UNSUPPORTED_FEATURE, KafkaError.UNSUPPORTED_VERSION})
"""librdkafka encodes a request for one node, and may retry it at an older one. A new request has the right version."""

_UNREACHABLE: Final = _OTHER_VERSION | frozenset(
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
        KafkaError._UNKNOWN_BROKER,
        KafkaError._WAIT_CACHE,
        KafkaError.NETWORK_EXCEPTION,
        KafkaError.NOT_CONTROLLER,
        KafkaError.REPLICA_NOT_AVAILABLE,
        KafkaError.PREFERRED_LEADER_NOT_AVAILABLE,
        KafkaError.LISTENER_NOT_FOUND,
        KafkaError.KAFKA_STORAGE_ERROR,  # another replica takes over
        KafkaError.NOT_ENOUGH_REPLICAS,
        KafkaError.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
        KafkaError.FENCED_LEADER_EPOCH,
        KafkaError.UNKNOWN_LEADER_EPOCH,
        KafkaError.FETCH_SESSION_ID_NOT_FOUND,
        KafkaError.INVALID_FETCH_SESSION_EPOCH,
        KafkaError.UNSTABLE_OFFSET_COMMIT,
    }
)
NOT_AUTHORIZED: Final = frozenset(
    {
        KafkaError.TOPIC_AUTHORIZATION_FAILED,
        KafkaError.GROUP_AUTHORIZATION_FAILED,
        KafkaError.CLUSTER_AUTHORIZATION_FAILED,
    }
)
_REFUSED: Final = NOT_AUTHORIZED | {
    KafkaError._AUTHENTICATION,
    KafkaError._SSL,
    KafkaError.SASL_AUTHENTICATION_FAILED,
}
_LOGIN_CUT_SHORT: Final = ("Local: Broker transport failure", "Local: Timed out")
"""Only the error's text distinguishes a link that broke during a login from a rejected login."""

_NO_LONGER_OURS: Final = frozenset(
    {
        KafkaError.ILLEGAL_GENERATION,
        KafkaError.UNKNOWN_MEMBER_ID,
        KafkaError.REBALANCE_IN_PROGRESS,
        KafkaError.FENCED_INSTANCE_ID,
        KafkaError.FENCED_MEMBER_EPOCH,
        KafkaError.STALE_MEMBER_EPOCH,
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


class Client(NamedTuple):
    """What an error message has to know about the client."""

    core: str
    login: Login
    streams: tuple[str, ...] = ()
    group: str | None = None


class MissingRightError(RefusedError):
    """No ACL allows what the client tried. `streams` has the streams that it was refused, if any."""

    def __init__(self, message: str, *, hint: str = "", streams: Sequence[str] = ()) -> None:
        super().__init__(message, hint=hint)
        self.streams = streams


def is_refusal(error: KafkaError) -> bool:
    """Whether retrying is useless until someone changes a permission or a setting."""
    if error.code() == KafkaError._AUTHENTICATION and any(words in error.str() for words in _LOGIN_CUT_SHORT):
        return False
    return error.code() in _REFUSED


def is_about_token_server(error: KafkaError) -> bool:
    """Whether an OAuth token could not be fetched. librdkafka has no error code for that."""
    words = error.str()
    return (
        error.code() == KafkaError._AUTHENTICATION and "token" in words and ("acquire" in words or "retrieve" in words)
    )


def is_passing(error: KafkaError) -> bool:
    """Whether the error is transient, so that librdkafka recovers by itself."""
    return not error.fatal() and (error.retriable() or error.code() in _UNREACHABLE)


def is_about_version(error: KafkaError) -> bool:
    """Whether a node did not support a request's version, which is routine during a rolling upgrade."""
    return error.code() in _OTHER_VERSION


def is_unreadable(error: KafkaError) -> bool:
    """Whether a record batch is damaged, too large, or in a format that librdkafka does not know."""
    return error.code() in _DAMAGED or error.code() == KafkaError._NOT_IMPLEMENTED


def commit_may_pass(error: KafkaError) -> bool:
    """Whether a commit is worth retrying. While a rebalance is in progress, the member still has its partitions."""
    return may_pass(error) or error.code() in (KafkaError.REBALANCE_IN_PROGRESS, KafkaError.STALE_MEMBER_EPOCH)


def may_pass(error: KafkaError) -> bool:
    """Whether the error is transient, for a stream that is known to exist.

    A node may not know a new stream yet. Deleted streams are detected by a separate check.
    """
    return is_passing(error) or error.code() in _UNKNOWN_STREAM


@contextmanager
def unless_it_may_pass() -> Iterator[None]:
    """Suppress a transient error, around work that will be retried later."""
    try:
        yield
    except KafkaException as exception:
        if not may_pass(exception.args[0]):
            raise


def patiently[T](ask: Callable[[], T], timeout_s: float, passes: Callable[[KafkaError], bool] = is_passing) -> T:
    """Call `ask`, and retry after errors for which `passes` is true until the timeout."""
    end_s = time.monotonic() + timeout_s
    while True:
        try:
            return ask()
        except KafkaException as exception:
            if time.monotonic() + _RETRY_S >= end_s or not passes(exception.args[0]):
                raise
        time.sleep(_RETRY_S)


def offsets_of(answers: Iterable[TopicPartition]) -> dict[StreamPartition, int]:
    """Extract the offsets from a response of the client.

    Raises:
        KafkaException: a partition has an error instead of an offset.
    """
    offsets = {}
    for answer in answers:
        if answer.error is not None:
            raise KafkaException(answer.error)
        offsets[StreamPartition(answer.topic, answer.partition)] = answer.offset
    return offsets


def raise_if_misconfigured(client: Client, failure: KafkaError | None, *, is_last_try: bool) -> None:
    """After a failed attempt to connect, look for the cause, which librdkafka does not report. The call blocks.

    Args:
        client: The client that can't connect.
        failure: The refusal that librdkafka has reported, if any.
        is_last_try: The client is about to give up, so a mistake is reported even if some nodes are down.

    Raises:
        UnreachableError, RefusedError: the address or the login is wrong; RefusedError if there is a `failure`.
    """
    with suppress(AddressError):  # librdkafka accepts more forms of address, and they get its own error
        addresses = Address.parse_list(client.core)
        if found := diagnose(addresses, client.login, at_all_nodes=failure is None and not is_last_try):
            raise (UnreachableError if failure is None else RefusedError)(found.message, hint=found.hint)


@contextmanager
def translated(client: Client) -> Iterator[None]:
    """Translate the Kafka client's exceptions into the SDK's.

    Raises:
        TidegateError: the subclass that matches the error code.
    """
    try:
        yield
    except KafkaException as exception:
        raise _translate(exception.args[0], client) from exception


def _missing_right(error: KafkaError, client: Client) -> MissingRightError:
    """Build the error for a missing ACL.

    The message names what was refused. The hint grants all that the client needs, so that one command is enough.
    """
    needed = Right("read", client.streams, client.group)
    if error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
        refused = Right("read", client.streams)
    elif error.code() == KafkaError.GROUP_AUTHORIZATION_FAILED:
        refused = Right("read", group=client.group)
    else:
        refused = needed = DESCRIBE_CLUSTER
    return MissingRightError(
        f"the core at {client.core} does not allow it: {principal(client.login)} needs the right to {refused}",
        hint=grant_hint(client.login, client.core, needed.options()),
        streams=refused.streams,
    )


def _translate(error: KafkaError, client: Client) -> TidegateError:
    code, words, core, login = error.code(), error.str(), client.core, client.login
    if is_about_version(error):
        return (RefusedError if error.fatal() else UnreachableError)(
            f"a node of the core at {core} does not support a request: {words}",
            hint="if an upgrade of the nodes is in progress, finish it",
        )
    if code in _UNREACHABLE:
        return UnreachableError(
            f"the core at {core} does not answer: {words}",
            hint="is it running, and is the address right? `tidegate core --help` shows how to start one",
        )
    if code == KafkaError._INVALID_ARG:
        return ConfigError(f"client_options: {words}")
    if code == KafkaError.INVALID_SESSION_TIMEOUT:
        return RefusedError(
            f"the core at {core} does not accept the session timeout: {words}",
            hint="set a sink's session_timeout_ms, or a consumer's session.timeout.ms, to 6000 or more, and within the"
            " nodes' group.min.session.timeout.ms and group.max.session.timeout.ms",
        )
    if code in _UNKNOWN_STREAM:
        return UnknownStreamError(f"the core at {core} has no such stream any more: {words}")
    if code in _NO_LONGER_OURS:
        return CommitRefusedError(
            f"the commit was rejected because the group has rebalanced: {words}",
            hint="handle events idempotently: those that were not committed are delivered again",
        )
    if code in _DAMAGED:
        return IntegrityError(
            f"a record batch from {core} is damaged: {words}", hint="check the disk and the log of the core node"
        )
    if code in NOT_AUTHORIZED:
        return _missing_right(error, client)
    if code in (KafkaError._AUTHENTICATION, KafkaError.SASL_AUTHENTICATION_FAILED):
        return RefusedError(
            f"the core at {core} refused the login of {login.username} with {login.mechanism}: {words}",
            hint=login.refusal_hint(),
        )
    if code in _REFUSED:
        return RefusedError(f"the core at {core} refused: {words}", hint="check the credentials and the rights")
    return RefusedError(f"the core at {core} answered with an error: {words} ({error.name()})")
