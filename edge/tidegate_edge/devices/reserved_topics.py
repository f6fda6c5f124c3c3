"""Decides who receives the topics through which the gateway speaks to a device.

Only the edge publishes on them. Each belongs to one client id, but a client chooses its id itself. So an id that is the
name of an account belongs only to the clients that log in with that name. Any other id belongs to whoever uses it,
because the edge has nothing to check it against.
"""

from collections.abc import Mapping
from typing import Final

import structlog

from tidegate_broker.access import Client
from tidegate_edge.devices.access import DeviceAccess
from tidegate_wire.uplink.commands import COMMAND_TOPICS
from tidegate_wire.uplink.desired_config import SETTINGS_TOPICS

RESERVED_TOPICS: Final = (COMMAND_TOPICS, SETTINGS_TOPICS)
_LOGGED_MAX: Final = 1_000
_HINT: Final = "the topic is another device's; see `tidegate manual sites/devices#let-a-hub-read-its-sensors-settings`"

log = structlog.get_logger()


def addressee(topic: str) -> str:
    """Return the client id that a reserved topic belongs to. A client id may contain slashes."""
    if topic.startswith(SETTINGS_TOPICS):
        return topic.removeprefix(SETTINGS_TOPICS)
    return topic.removeprefix(COMMAND_TOPICS).rpartition("/")[0]


class ReservedTopics:
    """Applies the rule with the accounts of all listeners. `rules` has their access rules by name."""

    def __init__(self, rules: Mapping[str, DeviceAccess | None]) -> None:
        self._rules = rules
        self._logged: set[str] = set()

    def may_read(self, client: Client, rules: str, topic: str) -> bool:
        """Whether the client is the topic's device, or was given the right to read it. Its topic ACL applies too.

        MQTT does not tell a subscriber what it misses. So the log names each client once, for whoever runs a hub.
        """
        device, access = addressee(topic), self._rules.get(rules)
        if client.client_id == device and (client.username == device or not self._is_account(device)):
            return True
        if access is not None and access.grants_by_name(client, topic):
            return True
        if client.client_id not in self._logged and len(self._logged) < _LOGGED_MAX:
            self._logged.add(client.client_id)
            log.info(
                "mqtt_topic_withheld", client_id=client.client_id, username=client.username, topic=topic, hint=_HINT
            )
        return False

    def _is_account(self, name: str) -> bool:
        return any(access is not None and access.has_account(name) for access in self._rules.values())
