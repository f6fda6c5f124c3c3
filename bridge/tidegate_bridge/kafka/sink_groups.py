"""Reads the offsets of the sinks' consumer groups from Apache Kafka."""

import time
from typing import Final

from tidegate_bridge.errors import CoreUnreachable
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.hold_memory import Groups
from tidegate_runtime.kafka_client.groups import commits_in, committed_request, coordinator_request, groups_request
from tidegate_runtime.kafka_client.metadata import ClusterInfo
from tidegate_runtime.sink_holds import Commit, Partition, has_report
from tidegate_wire.errors import RefusedError
from tidegate_wire.kafka.messages import ErrorCode

_SINK_GROUP: Final = "tidegate-sink-"
_OFFSETS_TOPIC: Final = "__consumer_offsets"

OTHERS_S: Final = 60.0
"""How long a group that is no sink is not asked again. A shared cluster can have thousands."""


class SinkGroups:
    """One bridge's access to the groups."""

    def __init__(self) -> None:
        self._others_s: dict[str, float] = {}

    async def read(self, client: KafkaClient, cluster: ClusterInfo) -> Groups:
        """Return the groups that may be sinks. `cluster` has all topics that the bridge may see.

        Raises:
            CoreUnreachable: a coordinator is offline, or is loading its groups.
            RefusedError: the bridge may not see the sinks' groups.
        """
        # A cluster leaves the groups that a client may not describe out of its list, without an error.
        probe = await client.call_any(coordinator_request(f"{_SINK_GROUP}probe"))
        if probe.error_code is ErrorCode.group_authorization_failed:
            raise RefusedError(
                "this bridge may not see what the sinks have copied",
                hint="run `tidegate acl add BRIDGE --allow describe --group '*'`",
            )
        if not cluster.nodes or ((stored := cluster.topics.get(_OFFSETS_TOPIC)) and None in stored.leaders):
            raise CoreUnreachable(f"a partition of {_OFFSETS_TOPIC} has no leader")
        now_s, groups = time.monotonic(), dict[str, tuple[bool, dict[Partition, Commit]]]()
        self._others_s = {name: at_s for name, at_s in self._others_s.items() if now_s - at_s < OTHERS_S}
        for address in cluster.nodes.values():
            listed = await client.call_at(address, groups_request(4))
            _check(listed.error_code)
            for group in listed.groups:
                if (name := group.group_id) in self._others_s or group.protocol_type not in ("consumer", ""):
                    continue
                response = await client.call_at(address, committed_request(name))
                if response.error_code is not ErrorCode.group_authorization_failed:
                    _check(response.error_code)
                commits = commits_in(response)
                groups[name] = group.group_state not in ("Empty", "Dead"), commits
                if _SINK_GROUP not in name and not any(has_report(one.metadata) for one in commits.values()):
                    self._others_s[name] = now_s
        return groups


def _check(code: ErrorCode) -> None:
    if code is not ErrorCode.none:
        raise CoreUnreachable(f"the consumer groups can't be read: {code.name}")
