"""The alarm service's Prometheus metrics (docs/reference/metrics.md)."""

from typing import Final

from tidegate_runtime.observability.metric import counter, gauge

ACTIVE: Final = gauge("tidegate_alarms_active", "1 in the instance that applies the rules, and 0 in a standby.")
OPEN: Final = gauge("tidegate_alarms_open", "The open alarms of each rule.", "rule")
SERIES: Final = gauge("tidegate_alarms_series", "The fields of sensors that a rule applies to.")
EVENTS: Final = counter("tidegate_alarms_events_total", "Events read since this instance became active.")
SENT: Final = counter("tidegate_alarms_notifications_total", "Messages that destinations have confirmed.")
FAILING: Final = gauge("tidegate_alarms_failing_destinations", "Destinations to which the last attempt has failed.")

METRICS: Final = (ACTIVE, OPEN, SERIES, EVENTS, SENT, FAILING)
