"""Provides an admin client for Kafka clusters, which the monitor, `doctor` and the other commands use.

It uses only the public protocol, so the cluster may be Tidegate's core or Apache Kafka 2.4 or later. An API
that a cluster does not support raises `ApiMissing`, so that the caller can do without it.

    values.py        what is read, as plain values
    requests.py      the requests, and their responses as values (sans-IO)
    client.py        `KafkaAdmin`: asks the right node, or all of them
    changes.py       a group's offsets, a partition's leader
    streams.py       describes, creates, changes and deletes streams
    jumps.py         where partitions start and end, and the offsets that a restore has skipped
    stream_tail.py   follows an internal stream
    user_streams.py  tells the users' streams from internal and foreign topics
    groups.py        describes groups with their lag, sets their offsets, and deletes them
    access.py        users and ACLs
    voters.py        the voters of the metadata quorum
"""

from tidegate.kafka_admin.changes import move_leader, reset_offsets
from tidegate.kafka_admin.client import KafkaAdmin
from tidegate.kafka_admin.errors import ApiMissing, RequestRefused
from tidegate.kafka_admin.values import Allowed, DiskUsage, GroupInfo, GroupListing, MemberInfo, Place, QuorumInfo
from tidegate_runtime.kafka_client.metadata import ClusterInfo, PartitionInfo, TopicInfo
from tidegate_runtime.kafka_client.offsets import EARLIEST, LATEST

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
