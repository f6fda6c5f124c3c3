"""Builds the Kafka requests that only the bridge sends, and lists the API versions that it needs.

Each message uses one version: the newest that Apache Kafka 2.4, Apache Kafka 4 and the built-in core all support.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from kio.schema.delete_records.v1 import request as delete_records
from kio.schema.init_producer_id.v1 import request as init_producer_id
from kio.schema.init_producer_id.v1.response import InitProducerIdResponse

from tidegate_runtime.kafka_client import produce
from tidegate_runtime.kafka_client.conversation import VersionRange
from tidegate_runtime.kafka_client.fetch import fetch_request
from tidegate_runtime.kafka_client.metadata import metadata_request
from tidegate_runtime.kafka_client.offsets import offsets_request
from tidegate_runtime.kafka_client.stream_creation import create_topic_request
from tidegate_runtime.kafka_client.topic_settings import StreamOptions
from tidegate_wire.identifiers import ProducerEpoch, ProducerId
from tidegate_wire.kafka.messages import ErrorCode, milliseconds

_SAMPLES: Final[tuple[Any, ...]] = (
    metadata_request(()),
    create_topic_request("", 1, StreamOptions(), timeout_ms=0, only_check=True),
    init_producer_id.InitProducerIdRequest,
    offsets_request({}),
    fetch_request("", 0, 0, 0),
)
VERSIONS_NEEDED: Final = {
    produce.API_KEY: produce.API_VERSION,
    **{int(request.__api_key__): int(request.__version__) for request in _SAMPLES},
}
"""API key to the version that is used."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicSpec:
    """The settings with which a missing topic is created."""

    partitions: int
    configs: Mapping[str, str]
    configs_if_known: Mapping[str, str] = field(default_factory=dict)
    """Optional topic settings. They are left out if the core refuses them, because not every Kafka version has them."""


INTERNAL_SPEC: Final = TopicSpec(partitions=1, configs={})
"""An internal stream's settings are among its safeguards, so that the cluster may refuse each of them."""


def missing_versions(offered: Mapping[int, VersionRange]) -> dict[int, int]:
    """Return the needed API versions that a core with the given versions does not support."""
    return {
        key: version
        for key, version in VERSIONS_NEEDED.items()
        if key not in offered or not offered[key].lowest <= version <= offered[key].highest
    }


def init_producer_id_request() -> init_producer_id.InitProducerIdRequest:
    """Ask for a new producer id. Without a transactional id, the core never issues the same one twice."""
    return init_producer_id.InitProducerIdRequest(transactional_id=None, transaction_timeout=milliseconds(60_000))


def read_producer_id(response: InitProducerIdResponse) -> tuple[ErrorCode, ProducerId, ProducerEpoch]:
    """Error code, producer id and epoch."""
    return response.error_code, ProducerId(response.producer_id), ProducerEpoch(response.producer_epoch)


def delete_request(offsets: Mapping[str, Mapping[int, int]], timeout_ms: int) -> delete_records.DeleteRecordsRequest:
    """Delete the records below an offset in each topic and partition."""
    schema: Any = delete_records
    topics = [
        schema.DeleteRecordsTopic(
            name=name,
            partitions=tuple(
                [schema.DeleteRecordsPartition(partition_index=index, offset=offset) for index, offset in some.items()]
            ),
        )
        for name, some in offsets.items()
    ]
    return delete_records.DeleteRecordsRequest(topics=tuple(topics), timeout=milliseconds(timeout_ms))
