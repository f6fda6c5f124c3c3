"""What a client needs to be allowed for each API: Kafka's table "Operations and Resources on Protocols".

An API that is not in here is not served. Handlers ask for each topic, each group and the cluster; which operation that
takes, they don't say.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from tidegate_core.protocol.versions import Api
from tidegate_wire.kafka.acls import Operation

READ, WRITE, CREATE, DELETE = Operation.READ, Operation.WRITE, Operation.CREATE, Operation.DELETE
ALTER, DESCRIBE = Operation.ALTER, Operation.DESCRIBE


class Needs(NamedTuple):
    """Operations on what a request is about; None where it is not about such a thing."""

    topic: Operation | None = None
    group: Operation | None = None
    cluster: Operation | None = None


NEEDS: Final[dict[int, Needs]] = {
    Api.API_VERSIONS: Needs(),
    Api.METADATA: Needs(topic=DESCRIBE, cluster=DESCRIBE),  # the cluster's for what may be done to it alone
    Api.DESCRIBE_CLUSTER: Needs(cluster=DESCRIBE),  # the same
    Api.DESCRIBE_TOPIC_PARTITIONS: Needs(topic=DESCRIBE),
    # Records.
    Api.PRODUCE: Needs(topic=WRITE),
    Api.INIT_PRODUCER_ID: Needs(topic=WRITE, cluster=Operation.IDEMPOTENT_WRITE),  # one of them, on any topic
    Api.FETCH: Needs(topic=READ),
    Api.LIST_OFFSETS: Needs(topic=DESCRIBE),
    Api.OFFSET_FOR_LEADER_EPOCH: Needs(topic=DESCRIBE),
    Api.DELETE_RECORDS: Needs(topic=DELETE),
    # Groups.
    Api.FIND_COORDINATOR: Needs(group=DESCRIBE),
    Api.JOIN_GROUP: Needs(group=READ),
    Api.SYNC_GROUP: Needs(group=READ),
    Api.HEARTBEAT: Needs(group=READ),
    Api.LEAVE_GROUP: Needs(group=READ),
    Api.OFFSET_COMMIT: Needs(group=READ, topic=READ),
    Api.OFFSET_FETCH: Needs(group=DESCRIBE, topic=DESCRIBE),
    Api.OFFSET_DELETE: Needs(group=DELETE, topic=READ),
    Api.LIST_GROUPS: Needs(group=DESCRIBE, cluster=DESCRIBE),  # one of them
    Api.DESCRIBE_GROUPS: Needs(group=DESCRIBE),
    Api.DELETE_GROUPS: Needs(group=DELETE),
    # Topics and settings.
    Api.CREATE_TOPICS: Needs(topic=CREATE, cluster=CREATE),  # one of them
    Api.DELETE_TOPICS: Needs(topic=DELETE),
    Api.CREATE_PARTITIONS: Needs(topic=ALTER),
    Api.DESCRIBE_CONFIGS: Needs(topic=Operation.DESCRIBE_CONFIGS, cluster=Operation.DESCRIBE_CONFIGS),
    Api.ALTER_CONFIGS: Needs(topic=Operation.ALTER_CONFIGS, cluster=Operation.ALTER_CONFIGS),
    Api.INCREMENTAL_ALTER_CONFIGS: Needs(topic=Operation.ALTER_CONFIGS, cluster=Operation.ALTER_CONFIGS),
    # The cluster.
    Api.DESCRIBE_LOG_DIRS: Needs(cluster=DESCRIBE),
    Api.DESCRIBE_QUORUM: Needs(cluster=DESCRIBE),
    Api.LIST_PARTITION_REASSIGNMENTS: Needs(cluster=DESCRIBE),
    Api.ALTER_PARTITION_REASSIGNMENTS: Needs(cluster=ALTER),
    Api.ELECT_LEADERS: Needs(cluster=ALTER),
    Api.UNREGISTER_BROKER: Needs(cluster=ALTER),
    Api.ADD_RAFT_VOTER: Needs(cluster=ALTER),
    Api.REMOVE_RAFT_VOTER: Needs(cluster=ALTER),
    Api.DESCRIBE_ACLS: Needs(cluster=DESCRIBE),
    Api.CREATE_ACLS: Needs(cluster=ALTER),
    Api.DELETE_ACLS: Needs(cluster=ALTER),
    Api.ALLOCATE_PRODUCER_IDS: Needs(cluster=Operation.CLUSTER_ACTION),
    Api.BROKER_REGISTRATION: Needs(cluster=Operation.CLUSTER_ACTION),
    # Users.
    Api.SASL_HANDSHAKE: Needs(),
    Api.SASL_AUTHENTICATE: Needs(),
    Api.DESCRIBE_CLIENT_QUOTAS: Needs(cluster=Operation.DESCRIBE_CONFIGS),
    Api.DESCRIBE_USER_SCRAM_CREDENTIALS: Needs(cluster=DESCRIBE),
    Api.ALTER_USER_SCRAM_CREDENTIALS: Needs(cluster=ALTER),
}
