"""Says which sensor a value belongs to, by the rules that the sinks, the alarms and the monitor apply."""

from tidegate_values.sensors import Doubt, Sensor, Sensors

__all__ = ["Doubt", "Sensor", "Sensors"]
