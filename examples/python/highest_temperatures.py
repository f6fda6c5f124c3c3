"""Prints each freezer's highest temperature in the last hour, with pandas. It needs the extra `frames`.

Run it in the folder that has reports.properties. See `tidegate manual data/pandas`.
"""

from datetime import UTC, datetime, timedelta

from tidegate import BlockingConsumer, Login
from tidegate.frames import to_pandas

login = Login.from_properties("reports.properties")
end = datetime.now(UTC)
start = end - timedelta(hours=1)
events = BlockingConsumer("events", core=login.core, login=login, start=start, until_end=True)
frame = to_pandas(events, rows="values", topics=["freezers/+"], fields=["celsius"], start=start, end=end)
print(frame.groupby(["edge", "topic", "sensor"])["value"].max())
