"""Asks for the ids of a cluster and of its streams, which say whether stored offsets are still valid."""

import ctypes
import sys
from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any

from confluent_kafka import KafkaError, KafkaException, TopicCollection
from confluent_kafka.admin import AdminClient

from tidegate import kafka_errors
from tidegate.kafka_settings import LibrdkafkaLog, ReaderOptions, configuration, login_of


class _AdminClient(AdminClient):
    """An admin client that is never freed while Python shuts down.

    Freeing it waits for librdkafka's thread that delivers the answers. If an answer arrives during the shutdown, Python
    suspends that thread for ever, and the program would never exit. So the client then gets one more reference.
    """

    # The module's names may be gone by then.
    _is_finalizing = staticmethod(sys.is_finalizing)
    _add_reference = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("Py_IncRef", ctypes.pythonapi))

    def __del__(self) -> None:
        if self._is_finalizing():
            self._add_reference(self)


class ClusterIdentity:
    """Looks up the ids with blocking calls. Its admin client has the consumer's settings, and connects on first use."""

    def __init__(self, options: ReaderOptions) -> None:
        self._options = options
        self._identity = kafka_errors.Client(options.core, login_of(options), options.streams, options.group)
        self._admin: AdminClient | None = None

    def cluster_id(self) -> str:
        """The cluster's id."""
        with kafka_errors.translated(self._identity):
            return self._client().describe_cluster(request_timeout=self._options.timeout_s).result().cluster_id or ""

    def stream_ids(self) -> dict[str, str]:
        """The topic id of each stream that exists. It is empty on Apache Kafka before 2.8."""
        ids = {}
        with kafka_errors.translated(self._identity):
            for stream, request in self.describe(self._options.streams).items():
                try:
                    ids[stream] = stream_id_in(request)
                except KafkaException as error:
                    if error.args[0].code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                        raise
        return ids

    def describe(self, streams: Sequence[str]) -> dict[str, Future[Any]]:
        """Ask for streams without waiting. `stream_id_in` reads each answer."""
        topics = TopicCollection(list(streams))
        return self._client().describe_topics(topics, request_timeout=self._options.timeout_s)

    def close(self) -> None:
        """Drop the client, which closes its connections. That blocks until its name lookups have ended."""
        self._admin = None

    def _client(self) -> AdminClient:
        if self._admin is None:
            settings: dict[str, Any] = configuration(self._options) | {"logger": LibrdkafkaLog()}
            self._admin = _AdminClient(settings)
        self._admin.poll(0)  # empties its queue of log lines
        return self._admin


def stream_id_in(request: Future[Any]) -> str:
    """Wait for a stream's description, and return its topic id.

    Raises:
        KafkaException: the request failed, or there is no such stream.
    """
    topic_id = request.result().topic_id
    return str(topic_id) if topic_id.get_most_significant_bits() or topic_id.get_least_significant_bits() else ""
