"""Sends the edge's `Hello`, and acts on what the bridge's `Welcome` reports about the core."""

import asyncio
import secrets
import socket
from dataclasses import replace
from functools import partial

from tidegate_edge.event_log import EventLog
from tidegate_edge.uplink.backlog import Backlog, Resumption
from tidegate_edge.uplink.broker_client import BrokerClient
from tidegate_edge.uplink.checks import Checks, Finding
from tidegate_edge.uplink.connector import UplinkOptions
from tidegate_edge.uplink.health import Condition, Reporter
from tidegate_edge.uplink.inbox import Inbox, monotonic_ms
from tidegate_edge.uplink.outputs import SendHello
from tidegate_edge.uplink.repairs import Repairs
from tidegate_edge.uplink.window import Window
from tidegate_wire.uplink.messages import PRIORITY_DEFAULT, Feature, Hello, Welcome
from tidegate_wire.uplink.topics import UplinkKind, topic


class Handshakes:
    """Compares the log with the core in each handshake, and starts the repair of whichever has lost events."""

    def __init__(
        self,
        event_log: EventLog,
        backlog: Backlog,
        window: Window,
        inbox: Inbox,
        *,
        options: UplinkOptions,
        checks: Checks,
        repairs: Repairs,
        condition: Condition,
        reporter: Reporter,
    ) -> None:
        self._log = event_log
        self._backlog = backlog
        self._window = window
        self._inbox = inbox
        self._options = options
        self._checks = checks
        self._repairs = repairs
        self._condition = condition
        self._reporter = reporter
        self._topic = topic(options.edge, UplinkKind.HELLO)
        self._instance = secrets.token_hex(8)
        self._counted_duplicates = 0
        self._resumption = Resumption(event_log, options.by_device, self._condition.duplicates)
        self._hello: tuple[SendHello, float] | None = None
        """The last unanswered `Hello`, and when it was sent."""

    def send_hello(self, client: BrokerClient | None, hello: SendHello) -> None:
        """Publish a `Hello`, unless the connection is gone or the log is catching up."""
        if client is None or self._resumption.is_busy:
            return
        cluster, receipts = self._checks.ask()
        message = Hello(
            edge=self._options.edge,
            session=hello.session,
            streams=tuple(self._log.stats.streams),
            wants_producer_id=hello.wants_producer_id,
            software=self._options.software,
            features=tuple(Feature),
            instance=self._instance,
            address=f"{socket.gethostname()} at {client.local_address}",
            logs=self._resumption.logs(hello.for_streams),
            cluster=cluster,
            receipts=receipts,
            priorities={
                name: policy.priority
                for name, policy in self._options.policies.items()
                if policy.priority != PRIORITY_DEFAULT
            },
            metered=self._options.metered,
        )
        self._hello = (hello, monotonic_ms())
        client.publish(self._topic, message.encode(), partial(self._condition.published, self._topic))

    def welcomed(self, welcome: Welcome, now_ms: float) -> bool:
        """Pass a `Welcome` to the window. Return False instead if it is stale, or if the log must catch up first."""
        if self._hello is None or welcome.session != self._hello[0].session:
            return False
        (hello, asked_ms), self._hello = self._hello, None
        self._checks.welcomed(welcome)
        behind = {name: one for name, one in welcome.behind.items() if not self._checks.is_open(name)}
        if behind := self._resumption.welcomed(replace(welcome, behind=behind), hello.for_streams):
            catching_up = self._inbox.spawn(self._resumption.catch_up(behind, welcome))
            catching_up.add_done_callback(lambda _: self._inbox.put(self._window.hello_by))
            return False
        self._window.welcome(now_ms, welcome)
        if (check_ms := self._checks.next_check_ms(now_ms)) is not None:
            self._window.hello_by(check_ms)
        self._condition.welcomed(welcome, asked_ms, now_ms)
        return True

    def doubt(self, now_ms: float) -> None:
        """Ask for a handshake now, because the core may have lost events."""
        if self._checks.doubt():
            self._window.hello_by(now_ms)

    async def keep_confirming(self) -> None:
        """Ask for a handshake now and then while an idle stream has kept events, so that they can expire."""
        limits, checks = self._log.kept_limits, self._checks
        while not self._log.failure:
            if self._window.is_welcomed and self._hello is None:
                streams = self._log.stats.streams.values()
                if any(limits.needs_confirmation(one) and checks.is_sound(one.name) for one in streams):
                    self._inbox.put(self._window.hello_by)
            await asyncio.sleep(limits.check_interval_s)

    def has_uncounted_duplicates(self) -> bool:
        """Whether `count_duplicates` has work to do."""
        return self._window.possible_duplicates != self._counted_duplicates or self._resumption.has_uncounted

    async def count_duplicates(self) -> None:
        """Save and report how many more events the core may get twice."""
        more = self._window.possible_duplicates - self._counted_duplicates
        self._counted_duplicates += more
        await self._condition.duplicates.add(more)
        await self._resumption.count_duplicates()
        self._reporter.look()

    def start_repair(self, name: str) -> None:
        """Start to repair the loss that a check has found in a stream."""
        self._inbox.spawn(self._repair(name, self._checks.begin_repair(name)))

    async def _repair(self, name: str, finding: Finding) -> None:
        if await self._repairs.run(name, finding) and name not in self._backlog.streams_sent:
            self._resumption.rewound(name)
        self._inbox.put(partial(self._repaired, name))

    def _repaired(self, name: str, now_ms: float) -> None:
        self._checks.repaired(now_ms, name)
        self._reporter.look()
