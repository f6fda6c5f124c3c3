"""Checks a running component through its `metrics_listen` endpoint, and estimates the lifetime of an edge's SD card."""

import asyncio
import json
import re
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from typing import Any, Final

from tidegate_admin.observe.card_wear import describe_life, wear_remedy
from tidegate_admin.observe.doctor.findings import EXIT_UNREACHABLE, Finding, failed, ok, skipped, warning
from tidegate_admin.observe.doctor.mqtt import TIMEOUT_S, MqttAnswer, measure_mqtt
from tidegate_admin.service_names import ServiceName
from tidegate_runtime import causes
from tidegate_runtime.address import Address, MqttUrl
from tidegate_runtime.hints import log_hint, set_clock, the_log
from tidegate_wire.errors import UnreachableError
from tidegate_wire.uplink.card_life import card_life_years

FIRST_EVENT_TOPIC: Final = "edge/joined"
_FIRST_EVENT_S: Final = 90
_ANSWER_BYTES_MAX: Final = 32 * 1024 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class Running:
    """A running component's answers to `/readyz` and `/metrics`."""

    missing: list[str]
    details: Mapping[str, Any]
    metrics: str

    def total(self, name: str) -> float:
        """The sum of a metric's samples."""
        return sum(map(float, re.findall(rf"^{name}(?:{{.*}})? (\S+)$", self.metrics, re.MULTILINE)))


def measure_running(listen: Address) -> Running | None:
    """Fetch `/readyz` and `/metrics`. Return None if no component answers at the address."""
    address = _from_here(listen)
    try:
        with closing(HTTPConnection(address.host, address.port, timeout=TIMEOUT_S)) as connection:
            pages = []
            for path in ("/readyz", "/metrics"):
                connection.request("GET", path)
                pages.append(connection.getresponse().read(_ANSWER_BYTES_MAX).decode())
        ready = json.loads(pages[0])
        return Running(missing=ready["missing"], details=ready["details"], metrics=pages[1])
    except OSError, HTTPException, ValueError, KeyError, TypeError:
        return None


def judge_running(
    running: Running, *, component: str, uplink_answers: bool, log: str = "", checked: Collection[causes.Cause] = ()
) -> Iterator[Finding]:
    """Report what only the running component knows. Uplink trouble is left out if doctor has already reported it.

    `log` is the command that shows the component's log, if that is not journalctl. `checked` has the causes that
    another check has covered in more detail.
    """
    check, details, log = f"running {component}", running.details, log or log_hint(component, lines=20)
    if not running.missing:
        yield ok(check, "is ready")
    elif uplink_answers or component == "edge":
        yield failed(check, "; ".join(running.missing), log)
    if running.total("tidegate_restart_pending"):
        found = "the installed version is not the one that is running"
        yield warning("running version", found, f"{ServiceName.parse(component).install_command}, which restarts it")
    if duplicate := details.get("twin_address"):
        yield failed(
            "id",
            f"another edge has this id, at {duplicate}",
            "if an SD card was cloned, enrol one of the two machines under a new site name",
        )
    elif uplink_answers and (trouble := details.get("uplink_trouble")):
        yield failed("running uplink", trouble, log, EXIT_UNREACHABLE)
    if causes.is_clock_off(offset_ms := abs(details.get("clock_offset_ms") or 0)):
        offset = f"{offset_ms / 60_000:,.0f} minutes" if offset_ms >= 120_000 else f"{offset_ms / 1000:.0f} seconds"
        found = f"the clock is {offset} off the bridge's, so one of the two is wrong"
        remedy = set_clock(packages="run `sudo timedatectl set-ntp true` here")
        yield warning("clock offset", found, f"{remedy}, or on the bridge's machine")
    for cause in causes.CAUSES:
        if cause.summary and cause.kind in details.get("problems", ()) and cause not in checked:
            report = failed if cause.severity is causes.Severity.CRITICAL else warning
            yield report(cause.kind, f"the edge {cause.summary}", cause.remedy)
    if details.get("link_sent_bytes_day") is not None:
        sent, received = (details[f"link_{way}_bytes_day"] / 1e6 for way in ("sent", "received"))
        yield ok("link", f"{sent:,.2f} MB sent and {received:,.2f} MB received a day")


def judge_card(running: Running | None, *, budget_gb_day: float, card_bytes: int) -> Iterator[Finding]:
    """Estimate the lifetime of an SD card of this size at the measured write rate, or else at the write budget."""
    measured = running.total("tidegate_edge_disk_write_bytes_per_day") if running else 0
    rate = measured or budget_gb_day * 1e9
    if not card_bytes:
        yield ok("card", "no SD card or eMMC is detected under the event log")
    elif (years := card_life_years(rate, card_bytes)) is None:
        yield skipped("card", "its wear is reported only by a running edge that has metrics_listen")
    else:
        life = describe_life(years)
        source = "written" if measured else "at most, by its budget"
        found = f"{rate / 1e9:.2f} GB a day {source}: a new SD card of {card_bytes / 1e9:.0f} GB lasts {life}"
        remedy = wear_remedy(card_bytes, budget_gb_day=budget_gb_day)
        yield warning("card", found, remedy) if causes.is_card_short_lived(rate, card_bytes) else ok("card", found)


def forwards_everything(settings: Mapping[str, Any]) -> bool:
    """Whether an edge's settings leave no doubt that the first event may go to the core."""
    return "#" in settings["forward"] and not settings.get("local")


def send_first_event(settings: Mapping[str, Any], *, is_stored: bool = False) -> str:
    """Publish an event to an edge that has just started, wait until the core has it, and return a message for the user.

    With `is_stored`, the event is in the edge's log already.

    Raises:
        UnreachableError: no event arrived in time.
    """
    url = MqttUrl(_from_here(Address.parse(settings["listen"])))
    event = FIRST_EVENT_TOPIC, json.dumps({"edge": settings["id"]}).encode()
    may_publish = is_stored or (
        forwards_everything(settings) and not any(map(settings.get, ("password_file", "acl_file")))
    )
    freed: set[float] = set()
    is_sent, trouble, deadline_s = is_stored, "the edge does not answer", time.monotonic() + _FIRST_EVENT_S
    while time.monotonic() < deadline_s:
        running = measure_running(Address.parse(settings["metrics_listen"]))
        if running is not None and not running.missing:
            trouble = running.details.get("uplink_trouble") or "the core has not acknowledged it"
            freed.add(running.total("tidegate_edge_freed_events_total"))
            is_drained = running.details.get("uplink_up") and not running.total("tidegate_edge_backlog_events")
            if len(freed) > 1 or (is_stored and is_drained):
                return "the first event has arrived in the core"
            if running.details.get("uplink_up") and not may_publish:
                return (
                    "the edge is connected to a bridge; its settings allow no test event, so a device must send"
                    " the first one"
                )
            if may_publish and not is_sent:
                answer = asyncio.run(measure_mqtt(url, event=event)).answer
                is_sent = answer is MqttAnswer.ACCEPTED
                may_publish = answer is not MqttAnswer.REFUSED  # central accounts may have arrived already
        time.sleep(0.2)
    raise UnreachableError(
        f"no event has arrived yet: {trouble}", hint=f"the edge keeps trying; see {the_log('edge').strip('`')}"
    )


def _from_here(listen: Address) -> Address:
    return Address({"0.0.0.0": "127.0.0.1", "::": "::1"}.get(listen.host, listen.host), listen.port)
