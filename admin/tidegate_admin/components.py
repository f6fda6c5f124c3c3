"""Lists the components (core, bridge, edge, sim, the sinks and alarms), without importing any of them."""

from dataclasses import dataclass
from enum import Enum
from typing import Final


@dataclass(frozen=True, slots=True, kw_only=True)
class Component:
    """A component that the command can run, given by `PACKAGE.settings.SETTINGS_NAME` and `PACKAGE.service.run`."""

    name: str
    package: str
    settings_name: str
    summary: str
    examples: tuple[str, ...]

    @property
    def words(self) -> list[str]:
        """The command that runs it: `tidegate sink postgres` runs the component `sink-postgres`."""
        return self.name.split("-")

    @property
    def is_sink(self) -> bool:
        """Whether it is a sink. A sink's service module also has `make_target(settings)`."""
        return self.words[0] == "sink"

    @property
    def is_reader(self) -> bool:
        """Whether it reads streams as a client, and so takes its cluster and login from the current context."""
        return self.is_sink or self.name == "alarms"


COMPONENTS: Final = (
    Component(
        name="core",
        package="tidegate_core",
        settings_name="CoreSettings",
        summary="Run a core node: a Kafka-compatible broker for events.",
        examples=(
            "tidegate core --node-id 1 --listen 127.0.0.1:9092 --data-dir /var/lib/tidegate/core",
            "tidegate core --config /etc/tidegate/core.toml --log-level debug",
        ),
    ),
    Component(
        name="bridge",
        package="tidegate_bridge",
        settings_name="BridgeSettings",
        summary="Run a bridge: write the edges' events to the core or Kafka.",
        examples=(
            "tidegate bridge --listen 127.0.0.1:1884 --core 127.0.0.1:9092",
            "tidegate bridge --broker mqtt://127.0.0.1:1883 --core 127.0.0.1:9092",
        ),
    ),
    Component(
        name="edge",
        package="tidegate_edge",
        settings_name="EdgeSettings",
        summary="Run an edge: a site's store-and-forward MQTT broker.",
        examples=(
            "tidegate edge --id plant-7 --listen 127.0.0.1:1883 --uplink mqtt://127.0.0.1:1884 --data-dir ./edge",
            "TIDEGATE_EDGE_ID=plant-7 tidegate edge --config /etc/tidegate/edge.toml",
        ),
    ),
    Component(
        name="sim",
        package="tidegate_sim",
        settings_name="SimSettings",
        summary="Run simulated devices that record what they publish.",
        examples=(
            "tidegate sim --target mqtt://127.0.0.1:1883 --devices 100 --rate 10 --seconds 30 --ledger ledger.jsonl",
        ),
    ),
    Component(
        name="sink-postgres",
        package="tidegate_sinks.postgres",
        settings_name="PostgresSettings",
        summary="Copy events into PostgreSQL or TimescaleDB, exactly once.",
        examples=(
            "tidegate sink postgres --core 127.0.0.1:9092 --dsn postgresql://tidegate@127.0.0.1/sensors",
            "tidegate sink postgres --config {etc}/sink-postgres.toml --stream events --table readings",
        ),
    ),
    Component(
        name="sink-parquet",
        package="tidegate_sinks.parquet",
        settings_name="ParquetSettings",
        summary="Archive events as Parquet files, in a folder or in S3.",
        examples=(
            "tidegate sink parquet --core 127.0.0.1:9092 --stream events --to ./archive",
            "tidegate sink parquet --core 127.0.0.1:9092 --to s3://sensors/archive --until-end",
        ),
    ),
    Component(
        name="sink-mqtt",
        package="tidegate_sinks.mqtt",
        settings_name="MqttSettings",
        summary="Republish events to your own MQTT broker as EDGE/TOPIC.",
        examples=("tidegate sink mqtt --core 127.0.0.1:9092 --stream events --broker mqtt://127.0.0.1:1883",),
    ),
    Component(
        name="alarms",
        package="tidegate_alarms",
        settings_name="AlarmSettings",
        summary="Raise alarms by rules, and send notifications.",
        examples=("tidegate alarms --config alarms.toml", "{sudo}tidegate alarms install alarms.toml"),
    ),
)


class ComponentName(Enum):
    """A component's name on the command line."""

    CORE = "core"
    BRIDGE = "bridge"
    EDGE = "edge"
    SIM = "sim"
    SINK_POSTGRES = "sink-postgres"
    SINK_PARQUET = "sink-parquet"
    SINK_MQTT = "sink-mqtt"
    ALARMS = "alarms"


def component_named(name: ComponentName) -> Component:
    """Return the component with this name."""
    return next(component for component in COMPONENTS if component.name == name.value)
