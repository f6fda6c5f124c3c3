"""Decides who receives the topics through which the gateway speaks to a device. It does no I/O.

Only the edge publishes on them. Each belongs to one client id, but a client chooses its id itself. So an id that is the
name of an account belongs only to the clients that log in with that name. Any other id belongs to whoever uses it,
because the edge has nothing to check it against.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from tidegate_broker.access import Client
from tidegate_edge.devices.access import DeviceAccess
from tidegate_wire.uplink.commands import COMMAND_TOPICS
from tidegate_wire.uplink.desired_config import SETTINGS_TOPICS

RESERVED_TOPICS: Final = (COMMAND_TOPICS, SETTINGS_TOPICS)


def addressee(topic: str) -> str:
    """Return the client id that a reserved topic belongs to. A client id may contain slashes."""
    if topic.startswith(SETTINGS_TOPICS):
        return topic.removeprefix(SETTINGS_TOPICS)
    return topic.removeprefix(COMMAND_TOPICS).rpartition("/")[0]


def may_read(all_rules: Mapping[str, DeviceAccess | None], client: Client, rules: str, topic: str) -> bool:
    """Whether the client is the topic's device, or was given the right to read the topic.

    `all_rules` has the access rules of every listener, and `rules` names the client's. Its topic ACL applies too.
    """
    device = addressee(topic)
    if client.client_id == device and (
        client.username == device or not any(one and one.has_account(device) for one in all_rules.values())
    ):
        return True
    access = all_rules.get(rules)
    return access is not None and access.grants_by_name(client, topic)
