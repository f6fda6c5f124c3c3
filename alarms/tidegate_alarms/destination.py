"""Sends one message to one recipient: a webhook, a mailbox, a chat, a pager or Alertmanager."""

import threading
import time
from collections.abc import Callable
from datetime import UTC, tzinfo
from functools import partial
from typing import Any, Final

from apprise import Apprise, NotifyBase, NotifyFormat, NotifyType
from apprise.plugins.custom_json import NotifyJSON
from apprise.plugins.email import NotifyEmail

from tidegate_alarms.cluster import wall_ms
from tidegate_alarms.delivery import alertmanager
from tidegate_alarms.delivery.answers import WAIT_S_MAX
from tidegate_alarms.delivery.diagnosis import call_trusting, machine_trust_stores
from tidegate_alarms.delivery.outbox import Batch
from tidegate_alarms.delivery.pacing import Failure, Fault, Limits
from tidegate_alarms.delivery.recipients import Recipient, is_pager
from tidegate_alarms.delivery.rendering import bytes_max_of, render, size_bytes
from tidegate_alarms.delivery.urgency import rings
from tidegate_alarms.messages import Message

_ANSWER_S_MAX: Final = 300.0


class Destination:
    """One recipient of a URL."""

    def __init__(self, recipient: Recipient, zone: tzinfo = UTC) -> None:
        self._service = service = recipient.service
        self._quiet = recipient.quiet or service
        self._target = recipient.target
        self._zone, self._lock = zone, threading.Lock()
        self._failure: Failure | None = None
        self._paused_until_s = 0.0
        self.problem = "" if recipient.is_valid else "This recipient is invalid, and gets nothing. Correct the URL."
        self.kind = str(service.service_name)
        """A name that holds no secret. Any part of a URL may be one."""
        # Only with the action `map` does a pager take a clear for the end of an incident.
        takes_clears = getattr(service, "action", "") == "map" if is_pager(service) else not rings(service)
        self.limits = Limits(bytes_max=bytes_max_of(service), takes_clears=takes_clears)
        if isinstance(service, alertmanager.NotifyAlertmanager):
            self.limits = alertmanager.LIMITS
        elif isinstance(service, NotifyJSON):
            self.kind = "webhook"
            self.limits = self.limits._replace(records_max=100, messages_per_hour_max=3600, carries_records=True)
        self._trust_stores: list[Any] = [service.verify_certificate]
        if service.verify_certificate and not isinstance(service, NotifyEmail):
            self._trust_stores += machine_trust_stores()  # mail trusts only these, and requests has its own

    def send(self, batch: Batch) -> Failure | None:
        """Send one message, and return None if the recipient has confirmed it. It blocks.

        During a pause that the recipient has asked for, it returns that failure again, and sends nothing.
        """
        if self.problem:
            return Failure(Fault.DOWN, self.problem)
        with self._lock:
            if time.monotonic() >= self._paused_until_s:
                self._failure = failure = self._send(batch)
                self._paused_until_s = time.monotonic() + min(failure.wait_s, WAIT_S_MAX) if failure else 0.0
            return self._failure

    def _send(self, batch: Batch) -> Failure | None:
        service = self._service if any(one.state == "raised" for one in batch.records) else self._quiet
        if isinstance(service, alertmanager.NotifyAlertmanager):
            return self._call(service, partial(service.post, batch, self._zone, wall_ms()))
        if isinstance(service, NotifyJSON):
            service.payload_extras["alarms"] = [alarm.model_dump() for alarm in batch.records]
        message = render(batch, service, self._zone)
        failure = self._call(service, partial(self._notify, service, message))
        return failure._replace(size_bytes=size_bytes(message, service)) if failure else None

    @staticmethod
    def _notify(service: NotifyBase, message: Message) -> bool:
        """Only `Apprise.notify` prepares a text for every service. A service's own `notify` expects it prepared."""
        kind = NotifyType.FAILURE if message.has_raise else NotifyType.SUCCESS
        with Apprise(service, asset=service.asset).notify(
            body=message.body, title=message.title, notify_type=kind, body_format=NotifyFormat.TEXT
        ) as result:
            return bool(result)

    def _call(self, service: NotifyBase, send: Callable[[], bool]) -> Failure | None:
        def send_trusting(store: Any) -> bool:
            service.verify_certificate = store
            return send()

        if (evidence := call_trusting(self._trust_stores, send_trusting, self._target)) is None:
            return None
        if isinstance(evidence.cause, TimeoutError) and service.socket_read_timeout < _ANSWER_S_MAX:
            service.socket_read_timeout = min(2 * service.socket_read_timeout, _ANSWER_S_MAX)
        return evidence.failure([service.password])
