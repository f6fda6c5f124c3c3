"""A sink's Prometheus metrics (docs/reference/metrics.md)."""

from typing import Final

from tidegate_runtime.observability.metric import counter, gauge, histogram

WRITTEN: Final = counter("tidegate_sink_written_events_total", "Events that the destination has confirmed.")
DUPLICATES: Final = counter(
    "tidegate_sink_duplicate_events_total", "Events that were not written because the destination already had them."
)
REJECTED: Final = counter(
    "tidegate_sink_rejected_events_total", "Events that the destination does not accept. The log has the reason."
)
FILTERED: Final = counter("tidegate_sink_filtered_events_total", "Events that match none of the sink's topic filters.")
OUTDATED: Final = counter(
    "tidegate_sink_outdated_events_total", "Events that the MQTT sink left out because their message expiry had passed."
)
LOOPED: Final = counter(
    "tidegate_sink_looped_events_total", "Events that the MQTT sink left out because they are its own messages."
)
UNREADABLE: Final = counter("tidegate_sink_unreadable_events_total", "Events in record batches that were skipped.")
EXPIRED: Final = counter("tidegate_sink_expired_events_total", "Events that retention deleted before they were read.")
WRITE_SECONDS: Final = histogram("tidegate_sink_write_seconds", "The time to write one batch, including retries.")
TARGET_UP: Final = gauge("tidegate_sink_target_up", "0 while the sink waits for its destination, otherwise 1.")
PAUSED: Final = gauge(
    "tidegate_sink_paused", "1 while the sink waits for room on its destination's disk, otherwise 0.", "group"
)
BATCH_AGE: Final = gauge(
    "tidegate_sink_batch_age_seconds", "For how long the sink has been writing its current batch.", "group"
)
NOTICES: Final = gauge(
    "tidegate_sink_notices",
    "Reasons why the sink leaves out values now, such as a series limit. `tidegate status` lists them.",
)
LAG: Final = gauge(
    "tidegate_sink_lag_events",
    "Events in this sink's partitions that are not written yet. Missing while the core does not answer.",
    "stream",
)

METRICS: Final = (
    WRITTEN,
    DUPLICATES,
    REJECTED,
    FILTERED,
    OUTDATED,
    LOOPED,
    UNREADABLE,
    EXPIRED,
    WRITE_SECONDS,
    TARGET_UP,
    PAUSED,
    BATCH_AGE,
    NOTICES,
    LAG,
)
