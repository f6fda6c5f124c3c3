"""Runs the MQTT sink."""

from tidegate_sinks.mqtt.settings import MqttSettings
from tidegate_sinks.mqtt.target import MqttTarget
from tidegate_sinks.runner import Runner
from tidegate_sinks.target import Target


def make_target(settings: MqttSettings) -> Target:
    """The sink's target, not connected yet."""
    return MqttTarget(settings)


async def run(settings: MqttSettings) -> None:
    """Copy events until cancelled. Raises what `Runner.run` raises."""
    await Runner("mqtt", settings, make_target(settings), start=settings.start).run()
