"""Prints all events of the stream `events`, and exits.

Run it in the folder that has reports.properties. See `tidegate manual data/python`.
"""

from tidegate import BlockingConsumer, Login

login = Login.from_properties("reports.properties")
for event in BlockingConsumer("events", core=login.core, login=login, until_end=True):
    print(event.edge, event.device, event.topic, event.payload)
