"""Assembles the broker without its sockets: sessions, ingress and connections. It does no I/O.

The broker works in turns. A turn begins with an event from a socket, the clock or the host. It ends with `flush`, in
which each connection writes once.
"""

from collections.abc import Callable, Mapping, Set

from tidegate_broker.access import Access, Login, ReservedReaders, nobody_reads
from tidegate_broker.budget import Budget
from tidegate_broker.connections.clients import Clients
from tidegate_broker.connections.commit_rule import CommitRule, CommitTiming, Pending
from tidegate_broker.connections.connection import ServerConnection
from tidegate_broker.connections.ingress import Ingress
from tidegate_broker.connections.intake import Group
from tidegate_broker.connections.output import Link, Outputs
from tidegate_broker.context import Context
from tidegate_broker.limits import EndpointLimits
from tidegate_broker.sessions.retained import WORK_PER_TURN
from tidegate_broker.stats import EndpointStats, Warnings
from tidegate_broker.storage.clock import Boot
from tidegate_broker.storage.host import Host
from tidegate_broker.storage.journal import Journal, Kept
from tidegate_runtime.tls.certificates import Certificate
from tidegate_wire.mqtt.messages import ReceivedMessage
from tidegate_wire.mqtt.topics import check_topic_name


class Server:
    """The interface that a listener drives.

    The listener takes pages from `journal` and groups from `intake` and gives them to the host, the page first. It
    reports the results in order: with `kept` for a page, and with `appended`, `refused` or `failed` for a group.
    `Clients` describes the callbacks.
    """

    def __init__(
        self,
        limits: EndpointLimits,
        stats: EndpointStats,
        host: Host,
        *,
        rules: Mapping[str, Access | None],
        judge_login: Callable[[ServerConnection, Login], None],
        make_client_id: Callable[[], str],
        timing: CommitTiming | None = None,
        on_connect: Callable[[str], None] | None = None,
        on_disconnect: Callable[[str, str], None] | None = None,
        on_subscribe: Callable[[str], None] | None = None,
        offers: Callable[[], tuple[tuple[str, str], ...]] = tuple,
        reserved_readers: ReservedReaders = nobody_reads,
    ) -> None:
        self.limits = limits
        self.stats = stats
        self.host = host
        self.rules = rules
        self.warnings = Warnings()
        self.journal = Journal(is_durable=host.is_durable)
        self.budget = Budget(limits)
        self._context = context = Context(limits, stats, self.journal, self.warnings, self.budget, reserved_readers)
        self.commit_rule = CommitRule(timing or CommitTiming())
        self.ingress = Ingress(context, host, rules, self.commit_rule)
        self.intake, self.broker = self.ingress.intake, self.ingress.broker
        self.outputs = Outputs(host)
        self._clients: Clients[ServerConnection] = Clients(
            context, rules, judge_login, make_client_id, on_connect, on_disconnect, on_subscribe, offers
        )
        self.connections = self._clients.connections
        self.yielded = self._clients.yielded
        self._turn = (self.outputs.unflushed, self.budget.buffers, self.broker.retained)
        """What `flush` resets, looked up once because it runs for every message."""
        self._had_room = True

    def restore(self, kept: Kept, boot: Boot, now_s: float) -> None:
        """Load the state that the host stored for an earlier run."""
        self.journal.clock.restore(kept["clock"], boot, now_s)
        self.ingress.repeats.restore(kept["repeats"])
        self.broker.restore(kept, now_s)

    def accept(
        self, link: Link, *, peer: str, now_s: float, certificate: Certificate | None = None, rules: str = ""
    ) -> ServerConnection:
        """Create the connection for a new socket. `certificate` is the client's TLS certificate."""
        return ServerConnection(
            self._context,
            self._clients,
            self.ingress,
            self.outputs,
            link,
            peer=peer,
            certificate=certificate,
            rules=rules,
            now_s=now_s,
        )

    def tick(self, now_s: float) -> None:
        """Handle expiries and wills, and keep serving clients if the host has run out of room."""
        self.journal.clock.now_s = now_s
        if self.journal.clock.is_due:
            self.journal.save_clock()
        self.broker.tick(now_s)
        has_room = self.host.has_room
        if self._had_room and not has_room:
            self.intake.resume_paused(now_s, is_stalled=True)
        self._had_room = has_room
        if self.intake.is_idle and self.ingress.waiting.release(now_s):
            self.commit_rule.hurry()
        self.intake.resume_refused(self.host.refuses, now_s)
        if not self.host.can_keep:
            self.outputs.release(self.journal.page, now_s)
        self.ingress.tick(now_s)

    def work(self, now_s: float) -> None:
        """Give a turn to the connection that yielded first. The listener calls this while `yielded` is not empty."""
        if self.yielded:
            connection = next(iter(self.yielded))
            del self.yielded[connection]
            connection.proceed(now_s)

    def commit_due_s(self, now_s: float, *, takes_groups: bool) -> float:
        """Return when the host should get the waiting page and, if it `takes_groups`, the waiting groups."""
        intake, journal, rule = self.intake, self.journal, self.commit_rule
        has_messages = takes_groups and not intake.is_empty
        if has_messages and intake.has_full_group:
            return now_s
        if has_messages and rule.credit is not None:
            rule.credit.arrived(intake.new_topics(), now_s)
        pending = Pending(has_messages, not journal.is_empty, journal.is_awaited)
        return rule.due_s(now_s, pending, self.host.gather_s(is_awaited=bool(rule.waiting)))

    def kept(self, page: int, now_s: float) -> None:
        """Send the packets that waited for a page of the journal, which is now on disk."""
        self.journal.kept = page
        self.outputs.release(page, now_s)

    def publish(self, message: ReceivedMessage, now_s: float) -> None:
        """Deliver a message of the host program.

        Raises:
            ProtocolViolationError: its topic is not a topic name.
        """
        check_topic_name(message.topic)
        self.broker.publish(message, now_s)

    def appended(self, group: Group, now_s: float) -> None:
        """Acknowledge the messages of a group that is stored."""
        self.intake.appended(group)
        if self.ingress.waiting.queues and self.ingress.waiting.release(now_s):
            self.commit_rule.hurry()
        self.intake.resume_paused(now_s)

    def failed(self, group: Group, now_s: float) -> None:
        """Close the connections of a group that was not stored."""
        self.intake.failed(group, now_s)
        self.intake.resume_paused(now_s)

    def refused(self, group: Group, client_ids: Set[str], now_s: float) -> None:
        """Close the clients whose messages the host refused, and acknowledge the rest of the group."""
        self.intake.refused(group, client_ids, now_s)
        self.appended(group, now_s)

    def judge_again(self, revoked: Set[str], now_s: float, rules: str = "") -> None:
        """Apply changed access rules. The connections of the users in `revoked` are closed."""
        self.broker.judge_again()
        for connection in list(self.connections.values()):
            if connection.rules == rules:
                connection.judge_again(revoked, now_s)

    def flush(self) -> None:
        """End a turn. Each connection writes its buffered packets in one call."""
        outputs, buffers, retained = self._turn
        for output in outputs:
            output.flush()
        outputs.clear()
        buffers.gathered, retained.work_left = 0, WORK_PER_TURN
        self.ingress.read_size_limit()
