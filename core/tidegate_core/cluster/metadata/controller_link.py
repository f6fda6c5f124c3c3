"""Forwards requests that only the controller can answer, from any node."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final
from uuid import UUID

import structlog

from tidegate_core.cluster.metadata.controller import Controller, NewTopic
from tidegate_core.cluster.replication.election.leader_directory import LeaderDirectory
from tidegate_core.cluster.replication.transport.messages import Forward
from tidegate_core.errors import PartitionError
from tidegate_core.protocol.error_codes import KafkaError
from tidegate_core.protocol.translate import THIS_NODE, read_answer, request_frame
from tidegate_core.protocol.versions import Api
from tidegate_runtime.address import Address
from tidegate_wire.identifiers import NodeId, ProducerId
from tidegate_wire.kafka.messages import ErrorCode

CONTROLLER_WAIT_S: Final = 5.0
"""How long a request waits for a controller. It is enough for several elections."""

LEADERS_WAIT_S: Final = 5.0
"""How long a request that creates partitions waits for their leaders, so that they are writable at once."""

RETRY_S: Final = 0.02
"""The polling interval for a controller or its changes. It is a small fraction of an election."""

DELETED_POLL_S: Final = 0.1
"""How often to check whether an awaited topic has been deleted."""

REGISTER_PAUSE_S_MAX: Final = 30.0
"""The longest pause between attempts. An older controller rejects listeners, so they continue until its upgrade."""

_DEFAULT: Final = -1

_log = structlog.get_logger()

PassOn = Callable[[Forward, float], Awaitable[bytes | memoryview]]
"""Forwards a request to the controller and returns the response frame. The last argument is the timeout in seconds.

Raises KafkaError with NOT_CONTROLLER if there is no controller and nothing was done, or with REQUEST_TIMED_OUT if the
outcome is unknown.
"""


class ControllerLink:
    """Reaches the active controller. `controller` is this node's own, which is usually not the active one."""

    def __init__(self, controller: Controller, leaders: LeaderDirectory, pass_on: PassOn) -> None:
        self._controller = controller
        self._leaders = leaders
        self._pass_on = pass_on

    async def ask(self, request: Forward, timeout_s: float) -> bytes | memoryview | None:
        """Return the controller's response, or None if this node is the controller and must answer itself.

        Waits up to `timeout_s` for a controller and as long again for its response, but at least CONTROLLER_WAIT_S.
        Raises the errors of `PassOn`.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + min(timeout_s, CONTROLLER_WAIT_S)
        while not self._controller.is_active:
            try:
                return await self._pass_on(request, max(timeout_s, CONTROLLER_WAIT_S))
            except KafkaError as error:
                if error.code is not ErrorCode.not_controller or loop.time() >= deadline_s:
                    raise
            await asyncio.sleep(RETRY_S)
        return None

    async def create_topic(self, wanted: NewTopic) -> None:
        """Create a topic that this node needs, and wait until it is in the image and has leaders.

        A concurrent creation is not an error. Raises KafkaError or InvalidLogConfig if it can't be created, and
        PartitionError if the controller's disk failed.
        """
        assert wanted.assignment is None
        topic = {
            "name": wanted.name,
            "num_partitions": wanted.partition_count,
            "replication_factor": _DEFAULT if wanted.replication_factor is None else wanted.replication_factor,
            "assignments": [],
            "configs": [{"name": name, "value": value} for name, value in wanted.settings.items()],
        }
        topic_id: UUID | None = None
        try:
            response = await self._request(Api.CREATE_TOPICS, {"topics": [topic]})
            if response is None:
                topic_id = (await self._controller.create_topic(wanted)).topic_id
            else:
                _check(response.topics[0].error_code, response.topics[0].error_message)
                topic_id = response.topics[0].topic_id
        except KafkaError as error:
            if error.code is not ErrorCode.topic_already_exists:
                raise
        if not await self.is_usable(wanted.name, topic_id, LEADERS_WAIT_S):
            raise KafkaError(ErrorCode.leader_not_available, f"topic {wanted.name!r} has no leaders yet")

    async def allocate_producer_ids(self) -> range:
        """Get a block of unused producer ids from the controller. Raise KafkaError or PartitionError on failure."""
        response = await self._request(Api.ALLOCATE_PRODUCER_IDS, {"broker_id": _DEFAULT})
        if response is None:
            return await self._controller.allocate_producer_ids()
        _check(response.error_code, None)
        return range(response.producer_id_start, response.producer_id_start + response.producer_id_len)

    async def register_listeners(self, node_id: NodeId, listeners: Mapping[str, Address]) -> None:
        """Register a node's additional listeners, unless the metadata already has them, and retry until it does."""
        told = [{"name": name, "host": address.host, "port": address.port} for name, address in listeners.items()]
        pause_s = RETRY_S
        while self._controller.image.listeners.get(node_id, {}) != listeners:
            try:
                response = await self._request(Api.BROKER_REGISTRATION, {"broker_id": node_id, "listeners": told})
                if response is None:
                    await self._controller.register_listeners(node_id, listeners)
                else:
                    _check(response.error_code, None)
            except (KafkaError, PartitionError) as error:
                _log.warning(
                    "listeners_not_registered_yet",
                    reason=str(error),
                    hint="check that all nodes have been upgraded to this version",
                )
            await asyncio.sleep(pause_s)
            pause_s = min(4 * pause_s, REGISTER_PAUSE_S_MAX)

    async def _request(self, api: Api, fields: Mapping[str, Any]) -> Any:
        answer = await self.ask(Forward(request_frame(api, fields), THIS_NODE), CONTROLLER_WAIT_S)
        return None if answer is None else read_answer(api, answer)

    async def is_usable(self, name: str, topic_id: UUID | None, timeout_s: float) -> bool:
        """Wait up to `timeout_s` until this node knows a topic and its leaders, and return whether it does.

        The wait ends early if the topic is deleted. `topic_id` is None if it is unknown.
        """
        image = self._controller.image
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        while (topic := image.topics.get(name)) is None:
            if loop.time() >= deadline_s or (topic_id is not None and image.is_deleted(topic_id)):
                return False
            await asyncio.sleep(RETRY_S)
        keys = [topic.key(index) for index in range(topic.partition_count)]
        while image.topic_by_id(topic.topic_id) is not None:
            left_s = deadline_s - loop.time()
            if await self._leaders.known(keys, min(left_s, DELETED_POLL_S)):
                return True
            if left_s <= DELETED_POLL_S:
                break
        return False


def _check(code: ErrorCode, message: str | None) -> None:
    if code is not ErrorCode.none:
        raise KafkaError(code, message or f"the controller returned {code.name}")


BLOCK_LIFETIME_MS: Final = 60_000
"""How long a block of producer ids is used. A VM snapshot that includes the memory would bring an old block back."""


class ProducerIds:
    """Hands out producer ids from blocks that `allocate` gets from the controller."""

    def __init__(self, allocate: Callable[[], Awaitable[range]], clock_ms: Callable[[], int]) -> None:
        self._allocate = allocate
        self._clock_ms = clock_ms
        self._allocated_ms = 0
        self._block = iter(range(0))
        self._taking = asyncio.Lock()

    async def take(self) -> ProducerId:
        """Return an unused producer id. Raise KafkaError or PartitionError if no block can be allocated."""
        async with self._taking:
            taken = next(self._block, None)
            if taken is None or abs(self._clock_ms() - self._allocated_ms) > BLOCK_LIFETIME_MS:
                self._block = iter(await self._allocate())
                self._allocated_ms = self._clock_ms()
                taken = next(self._block)
            return ProducerId(taken)
