"""Reads what a trial needs to know from a running agent."""

import asyncio
import time
from typing import Final, NoReturn

from tidegate_edge.settings import EdgeSettings
from tidegate_edge.stream_policy import DEFAULT_POLICY
from tidegate_edge.trial.flow import Readings
from tidegate_edge.trial.rules import EdgeHealth, Trial
from tidegate_wire.uplink.event import LOSS_STREAM
lazy from tidegate_edge.agent import Running

SAMPLE_INTERVAL_S: Final = 10.0
"""How often the readings are counted between trials, so that a trial knows how they flowed before."""
_LINGER_MS_MAX: Final = 5_000
"""If events may wait longer for their batch, a trial does not wait for the core to acknowledge one."""


class Vitals:
    """The health of one agent, from its start. Whatever is on trial in that agent uses `trial`."""

    def __init__(self, running: Running, settings: EdgeSettings) -> None:
        self.running, self.settings, self.trial = running, settings, Trial()
        self._policies = settings.stream_policies
        self._delivered_at_start = self._delivered()
        self._freed_at_start = {name: one.next_sequence - one.events for name, one in running.log.stats.streams.items()}
        self._sample()

    async def keep_sampling(self) -> NoReturn:
        """Count the readings, until cancelled."""
        while True:
            await asyncio.sleep(SAMPLE_INTERVAL_S)
            self._sample()

    @property
    def is_unacknowledged(self) -> bool:
        """Whether events are due, and the core has acknowledged none of any stream."""
        lingers = any(map(self._lingers, ("", *self._policies)))
        return bool(self.running.log.stats.events) and not (lingers or self._delivered() > self._delivered_at_start)

    def health(self) -> EdgeHealth:
        """Return the current health."""
        running = self.running
        log, stats, uplink = running.log, running.endpoint.stats, running.uplink
        faults = {
            "it can't write its event log": log.failure,
            "it failed on a device's reading with an internal error": stats.internal_errors,
        }
        return EdgeHealth(
            link_trouble="" if uplink.is_up else uplink.condition.trouble,
            connection=uplink.condition.connects,
            has_devices=bool(running.endpoint.connected),
            has_admitted=stats.clients_admitted > 0,
            clients=len(running.endpoint.connected),
            topics=running.store.topics,
            readings=self._readings(),
            refused={
                "logins": stats.logins_refused,
                "connections": stats.connections_refused - stats.logins_refused + stats.protocol_errors,
                "readings": stats.publishes_refused,
                "size": stats.oversized,
                "room": log.stats.losses["backlog_full"] + bool(log.blocked or log.refusing),
            },
            undelivered=[
                name
                for name, one in log.stats.streams.items()
                if one.events and name != LOSS_STREAM and not self._lingers(name)
                if one.next_sequence - one.events == self._freed_at_start.get(name)
            ],
            faults=tuple(fault for fault, is_present in faults.items() if is_present),
        )

    def _sample(self) -> None:
        self.trial.flow.note(time.monotonic(), self._readings())

    def _lingers(self, stream: str) -> bool:
        return self._policies.get(stream, DEFAULT_POLICY).linger_ms(self.settings.uplink_linger_ms) > _LINGER_MS_MAX

    def _readings(self) -> Readings:
        stats = self.running.endpoint.stats
        return Readings(
            accepted=stats.messages_received,
            stored=sum(stream.next_sequence for stream in self.running.log.stats.streams.values()),
            acknowledged=stats.acks_sent,
            delivered=self._delivered(),
        )

    def _delivered(self) -> int:
        """Return a number that rises whenever the core acknowledges events."""
        stats = self.running.log.stats
        left_the_backlog = sum(stream.next_sequence - stream.events for stream in stats.streams.values())
        return left_the_backlog - (stats.lost_events - stats.unstored_events)
