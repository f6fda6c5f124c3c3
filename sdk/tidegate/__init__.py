"""Provides the SDK with which applications read events from Tidegate and send commands to devices.

Start with `from tidegate import Consumer, Event`. The exceptions are in `tidegate.errors`.

The interface is at the top, and `gateway.py` sends the commands. The rest is grouped by subject:

    reading/       the inside of a consumer
    rollback/      what a consumer does when the core has lost events
    watermarks/    up to which time a site's events are complete
    kafka_admin/   the Kafka admin client

`Event`, `tidegate.values` and `tidegate.sensors` come from the package `tidegate_values`.
"""

from importlib import import_module as _import_module
from typing import TYPE_CHECKING, Any

lazy from tidegate_wire.extras import install_command as _install_command

if TYPE_CHECKING:
    from tidegate.blocking import BlockingConsumer
    from tidegate.checkpoint import Rewind
    from tidegate.completeness import CompletenessTracker
    from tidegate.consumer import Consumer
    from tidegate.gateway import Gateway
    from tidegate.kafka_settings import ConsumerLimits
    from tidegate.site_state import SiteState, SiteStatus
    from tidegate.table import Table
    from tidegate_runtime.kafka_client.login import Login
    from tidegate_runtime.tls.identity import TlsIdentity
    from tidegate_values.event import DeviceId, Event, StreamPartition
    from tidegate_wire.uplink.commands import Outcome

__all__ = [
    "BlockingConsumer",
    "CompletenessTracker",
    "Consumer",
    "ConsumerLimits",
    "DeviceId",
    "Event",
    "Gateway",
    "Login",
    "Outcome",
    "Rewind",
    "SiteState",
    "SiteStatus",
    "StreamPartition",
    "Table",
    "TlsIdentity",
]

_MODULES = {
    "BlockingConsumer": "tidegate.blocking",
    "CompletenessTracker": "tidegate.completeness",
    "Consumer": "tidegate.consumer",
    "ConsumerLimits": "tidegate.kafka_settings",
    "DeviceId": "tidegate_values.event",
    "Event": "tidegate_values.event",
    "Gateway": "tidegate.gateway",
    "Login": "tidegate_runtime.kafka_client.login",
    "Outcome": "tidegate_wire.uplink.commands",
    "Rewind": "tidegate.checkpoint",
    "SiteState": "tidegate.site_state",
    "SiteStatus": "tidegate.site_state",
    "StreamPartition": "tidegate_values.event",
    "Table": "tidegate.table",
    "TlsIdentity": "tidegate_runtime.tls.identity",
}


def _load(name: str) -> Any:
    """Import a name on first use, as `lazy import` would, but say how to install the Kafka client if it is missing."""
    if name not in _MODULES:
        raise AttributeError(f"module 'tidegate' has no attribute {name!r}")
    try:
        return getattr(_import_module(_MODULES[name]), name)
    except ModuleNotFoundError as error:
        if error.name != "confluent_kafka":
            raise
        raise ModuleNotFoundError(
            f"tidegate.{name} needs confluent-kafka: {_install_command('sdk')}", name=error.name
        ) from error


if not TYPE_CHECKING:  # a type checker that sees `__getattr__` accepts every misspelt name
    __getattr__ = _load
