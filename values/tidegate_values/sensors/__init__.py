"""Says which sensor a value belongs to. The sinks, the alarms, the monitor and frames all ask here. It does no I/O.

sender     the sensor, as a function of one event and the mappings
tracker    that function with a cache, and the advice that one reader has collected
advisor    watches the events for what looks wrong, and moves no value
turns      its search for series in which several sensors take turns, or follow one another
id_fields  the fields of a payload that may name a sensor
doubts     the wording of its reports, and which of them withhold
joined     the ids that version 0.5.0 has joined
"""

from tidegate_values.sensors.doubts import Doubt
from tidegate_values.sensors.sender import Sensor
from tidegate_values.sensors.tracker import Sensors

__all__ = ["Doubt", "Sensor", "Sensors"]
