"""Asks for the ids of a cluster and of its streams, which say whether stored offsets are still valid."""

from __future__ import annotations

from typing import Any

from confluent_kafka import KafkaError, KafkaException, TopicCollection
from confluent_kafka.admin import AdminClient

from tidegate import kafka_errors
from tidegate.kafka_settings import LibrdkafkaLog, ReaderOptions, configuration, login_of


class ClusterIdentity:
    """Looks up the ids with blocking calls. Its admin client has the consumer's settings, and connects on first use."""

    def __init__(self, options: ReaderOptions) -> None:
        self._options = options
        self._identity = kafka_errors.Client(options.core, login_of(options), options.streams, options.group)
        self._admin: AdminClient | None = None

    def cluster_id(self) -> str:
        """The cluster's id."""
        admin, timeout_s = self._client(), self._options.timeout_s
        with kafka_errors.translated(self._identity):
            return admin.describe_cluster(request_timeout=timeout_s).result().cluster_id or ""

    def stream_ids(self) -> dict[str, str]:
        """The topic id of each stream that exists. It is empty on Apache Kafka before 2.8."""
        admin, streams = self._client(), TopicCollection(list(self._options.streams))
        ids = {}
        with kafka_errors.translated(self._identity):
            for stream, answer in admin.describe_topics(streams, request_timeout=self._options.timeout_s).items():
                try:
                    topic_id = answer.result().topic_id
                except KafkaException as error:
                    if error.args[0].code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                        raise
                else:
                    has_id = topic_id.get_most_significant_bits() or topic_id.get_least_significant_bits()
                    ids[stream] = str(topic_id) if has_id else ""
        return ids

    def close(self) -> None:
        """Drop the client, which closes its connections."""
        self._admin = None

    def _client(self) -> AdminClient:
        if self._admin is None:
            settings: dict[str, Any] = configuration(self._options) | {"logger": LibrdkafkaLog()}
            self._admin = AdminClient(settings)
        self._admin.poll(0)  # empties its queue of log lines
        return self._admin
