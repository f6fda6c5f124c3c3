"""Builds the requests about consumer groups that both the bridge and the admin client send, without I/O."""

from typing import Any

from kio.schema.find_coordinator.v2.request import FindCoordinatorRequest
from kio.schema.list_groups.v3.request import ListGroupsRequest as ListGroupsRequestV3
from kio.schema.list_groups.v4.request import ListGroupsRequest as ListGroupsRequestV4
from kio.schema.offset_fetch.v6.request import OffsetFetchRequest
from kio.schema.types import GroupId
from kio.static.primitive import i8

from tidegate_runtime.sink_holds import Commit, Partition


def groups_request(version: int) -> ListGroupsRequestV3 | ListGroupsRequestV4:
    """Ask a node for the groups that it coordinates, with version 3 or 4 of ListGroups."""
    return ListGroupsRequestV4() if version == 4 else ListGroupsRequestV3()


def coordinator_request(group: str) -> FindCoordinatorRequest:
    """Ask any node which node coordinates a group."""
    return FindCoordinatorRequest(key=group, key_type=i8(0))


def committed_request(group: str) -> OffsetFetchRequest:
    """Ask a group's coordinator for all of its offsets."""
    return OffsetFetchRequest(group_id=GroupId(group), topics=None)


def commits_in(response: Any) -> dict[Partition, Commit]:
    """Return the offsets in the response to a `committed_request`, including those of -1, which carry only metadata."""
    return {
        (topic.name, part.partition_index): Commit(part.committed_offset, part.metadata or "")
        for topic in response.topics or ()  # some clusters send null instead of an empty list
        for part in topic.partitions
    }
