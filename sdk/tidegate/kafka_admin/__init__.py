"""What an operator asks of a Kafka cluster, and the few things that one changes: for the monitor and `doctor`.

It keeps to the public protocol, so that the cluster may be this project's core or any Apache Kafka from 2.4 on. An API
that a cluster does not have is an `ApiMissing` of its own, so that whoever asks can do without.

    values.py        what is read, as plain values
    requests.py      the requests, and their responses as values (sans-IO)
    client.py        `KafkaAdmin`: asks the right node, or all of them
    changes.py       a group's offsets, a partition's leader
    access.py        users and ACLs
    voters.py        who votes on the metadata
"""

from __future__ import annotations

from tidegate.kafka_admin.changes import move_leader, reset_offsets
from tidegate.kafka_admin.client import KafkaAdmin
from tidegate.kafka_admin.errors import ApiMissing, RequestRefused
from tidegate.kafka_admin.values import (
    EARLIEST,
    LATEST,
    Allowed,
    ClusterInfo,
    DiskUsage,
    GroupInfo,
    GroupListing,
    MemberInfo,
    PartitionInfo,
    Place,
    QuorumInfo,
    TopicInfo,
)

__all__ = [
    "EARLIEST",
    "LATEST",
    "Allowed",
    "ApiMissing",
    "ClusterInfo",
    "DiskUsage",
    "GroupInfo",
    "GroupListing",
    "KafkaAdmin",
    "MemberInfo",
    "PartitionInfo",
    "Place",
    "QuorumInfo",
    "RequestRefused",
    "TopicInfo",
    "move_leader",
    "reset_offsets",
]
