"""Prints each device's number of events in a minute, once no more events can arrive for that minute.

Run it in the folder that has reports.properties. See `tidegate manual data/completeness`.
"""

from collections import Counter
from datetime import datetime, timedelta

from tidegate import BlockingConsumer, Login

login = Login.from_properties("reports.properties")
counts: Counter[tuple[str, str, datetime]] = Counter()
with BlockingConsumer("events", core=login.core, login=login, completeness=True) as consumer:
    for events in consumer.batches(wait_s=1, yield_empty=True):
        for event in events:
            if event.receive_time:
                end = event.receive_time.replace(second=0, microsecond=0) + timedelta(minutes=1)
                counts[event.edge, event.device, end] += 1
        complete = consumer.complete_up_to()
        for site, device, end in list(counts):
            watermark = complete.get(site)
            if watermark and end <= watermark:
                print(site, device, end, counts.pop((site, device, end)))
