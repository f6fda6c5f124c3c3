"""Says which sensor a value belongs to. The sinks, the alarms, the monitor and frames all ask here. It does no I/O.

sender     what one event and its mapping say
turns      whether client ids, or words, follow one another or keep taking turns
history    the turns of one topic
doubts     the reports about them
tracker    all histories of one reader, in memory
"""

from tidegate.sensors.doubts import Doubt
from tidegate.sensors.sender import Sensor
from tidegate.sensors.tracker import Sensors

__all__ = ["Doubt", "Sensor", "Sensors"]
