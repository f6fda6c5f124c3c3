"""Measures what 100,000 sites cost a bridge that serves none of them, the commands, and the alarm service.

No site connects. The benchmark writes the records that the sites' own bridges would have written: a join, status
reports, and the producer ids of three starts. `python -m bench.whole_fleet --on records --sites 50000` runs it.
"""

import json
import re
import secrets
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

import psutil

from bench.fleet.edge import DEVICES
from bench.fleet.gateway import START_S_MAX, CommandRun, FleetGateway, Joins
from bench.parts import cpu_seconds, resident_mib
from bench.report import Measurement
from tidegate.alarms import ALARMS_STREAM, Alarm
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.units import count
from tidegate_bridge.status.report_digests import HEADER
from tidegate_bridge.uplink.producer_progress import ProducerRecord
from tidegate_devtools.local.topology import STREAM
from tidegate_runtime.desired.records import PROGRESS_STREAM
from tidegate_runtime.enrolment.signing import new_key
from tidegate_wire.uplink.bridge_report import BridgeProcess
from tidegate_wire.uplink.event import BRIDGES_STREAM, EDGES_STREAM, LOSS_STREAM, PRODUCERS_STREAM
from tidegate_wire.uplink.resumption import OPEN_END, Epoch, Mark, Reach
from tidegate_wire.uplink.status_report import DeviceStatus, StatusReport, StreamStatus
from tidegate_wire.uplink.upgrade import UpgradeReport, UpgradeState

SITES = 100_000
STARTS = 3
_IDLE_S = 10
_MONITOR_SITES_PER_S = 1_000
_BUSY_SHARE = 0.5
_LOOKS, _LOOK_S = 100, 0.03
_NAME, _SESSION = "site-XXXXXX", "0123456789abcdef"


def measure(directory: Path, size: int) -> Iterator[Measurement]:
    """Yield each row as soon as it is known."""
    directory.mkdir(parents=True)
    with ExitStack() as stack:
        run = _Run(FleetGateway("tls", (), directory, stack, bridges=2), size, stack)
        for step in (run.fill, run.restart, run.commands, run.rollout, run.outage):
            yield from (replace(row, subject=f"records of {size:,} sites: {row.subject}") for row in step())


def command_rows(name: str, run: CommandRun, note: str = "") -> Iterator[Measurement]:
    yield Measurement(subject=f"{name}, time", value=run.seconds, unit="s", note=note)
    yield Measurement(subject=f"{name}, CPU time", value=run.cpu_s, unit="s", note=f"at most {run.peak_mib:,.0f} MiB")


def online_sites(status: CommandRun) -> int:
    """Return how many sites the output of `tidegate status` calls online."""
    found = re.search(r"([\d,]+) of [\d,]+ online.*, backlog", status.output)
    assert status.exit_code == 0, status.output
    assert found, status.output
    return int(found[1].replace(",", ""))


class _Run:
    def __init__(self, gateway: FleetGateway, size: int, stack: ExitStack) -> None:
        self._gateway, self._names = gateway, [f"site-{number:06}" for number in range(size)]
        self._producer = gateway.producer(**{"queue.buffering.max.messages": 0, "batch.num.messages": 50})
        self._writer = BridgeProcess("elsewhere", _now_ms())
        stack.enter_context(self._other_bridge())

    def fill(self) -> Iterator[Measurement]:
        gateway, joins, key = self._gateway, Joins(self._gateway.pki), new_key().public_key()
        records = {name: joins.record(name, key) for name in self._names}
        for name in self._names:
            CaFolder(gateway.pki).add_site(name)
        with self._cost("a join") as rows:
            gateway.list_sites(records)
        yield from rows
        for what in ("a site's first status report", "a further status report"):
            with self._cost(what) as rows:
                self._write_reports()
            yield from rows
        self._write_producers()

    def restart(self) -> Iterator[Measurement]:
        gateway = self._gateway
        for name in gateway.bridge_ports:
            gateway.parts[name].kill()
        began_s = time.monotonic()
        for bridge in [gateway.start_bridge(name) for name in gateway.bridge_ports]:
            bridge.wait_ready(5 * START_S_MAX)
        yield Measurement(subject="two bridges, start until ready", value=time.monotonic() - began_s, unit="s")
        self._wait_until_idle()
        yield Measurement(subject="bridge, CPU time of the start", value=cpu_seconds(gateway.pids["bridge"]), unit="s")
        yield from self._idle()

    def commands(self) -> Iterator[Measurement]:
        gateway, size = self._gateway, len(self._names)
        for name in ("site list, which learns the joins", "site list"):
            run = gateway.run_command("site", "list")
            assert run.output.count("joined") == size, run.output[-2_000:]
            yield from command_rows(name, run)
        run = gateway.run_command("status")
        assert online_sites(run) == size, run.output
        yield from command_rows("status", run)
        picture, seconds = gateway.pki.with_name("monitor.svg"), 10 + size // _MONITOR_SITES_PER_S
        run = gateway.run_command("tui", "--screenshot", str(picture), "--seconds", str(seconds))
        assert run.exit_code == 0, run.output
        # No site answers the monitor, so those on its screen become silent after a while.
        has_all = re.search(rf"\b{count(size)}&#160;online|\d/{size}\b", picture.read_text()) is not None
        shown = "it shows all sites" if has_all else "NOT REACHED: it lacks sites"
        note = f"at most {run.peak_mib:,.0f} MiB; {shown}"
        yield Measurement(subject=f"monitor's first {seconds} s, CPU time", value=run.cpu_s, unit="s", note=note)

    def rollout(self) -> Iterator[Measurement]:
        """No site answers, so this ends when the bridge with the lease has judged each site once."""
        gateway, before_s = self._gateway, self._cpu_s(self._gateway.bridge_ports)
        run = gateway.run_command("site", "upgrade", "9.9.9", "--all", "--wait", "1s")
        assert self._names[0] in run.output, run.output[-2_000:]
        yield from command_rows("site upgrade --all --wait 1s", run)
        deadline_s, names = time.monotonic() + 5 * START_S_MAX, {name.encode() for name in self._names}
        while unjudged := names - {record.key() for record in gateway.records(PROGRESS_STREAM)}:
            assert time.monotonic() < deadline_s, f"{len(unjudged):,} sites were not judged"
            time.sleep(_IDLE_S / 2)
        for name, cpu_s in self._cpu_s(gateway.bridge_ports).items():
            yield Measurement(subject=f"{name}, CPU time for the rollout", value=cpu_s - before_s[name], unit="s")
            yield self._memory(name, " in the rollout")

    def outage(self) -> Iterator[Measurement]:
        """All sites lose their links at once, and the alarm service raises an alarm for each."""
        gateway = self._gateway
        gateway.start_reader("alarms", "alarms", "--status-after", "10s").wait_ready(START_S_MAX)
        self._write_for_each_site(StatusReport(edge=_NAME, online=False, session=_SESSION))
        began_s, unreported = time.monotonic(), set(self._names)
        while unreported:
            assert time.monotonic() < began_s + 5 * START_S_MAX, f"{len(unreported):,} outages have no alarm"
            time.sleep(_IDLE_S)
            unreported -= {Alarm.decode(record.value() or b"").site for record in gateway.records(ALARMS_STREAM)}
        pid, subject = gateway.pids["alarms"], "alarm service, until every outage is raised"
        yield Measurement(subject=f"{subject}, time", value=time.monotonic() - began_s, unit="s")
        note = f"{resident_mib(pid):,.0f} MiB"
        yield Measurement(subject=f"{subject}, CPU time", value=cpu_seconds(pid), unit="s", note=note)

    def _idle(self) -> Iterator[Measurement]:
        before_s = self._cpu_s(self._gateway.bridge_ports)
        time.sleep(_IDLE_S)
        for name, cpu_s in self._cpu_s(self._gateway.bridge_ports).items():
            yield Measurement(
                subject=f"{name}, CPU", value=100 * (cpu_s - before_s[name]) / _IDLE_S, unit="% of a core"
            )
            yield self._memory(name)

    def _memory(self, bridge: str, when: str = "") -> Measurement:
        mib = resident_mib(self._gateway.pids[bridge])
        kib = 1024 * (mib - self._gateway.empty_mib[bridge]) / len(self._names)
        return Measurement(
            subject=f"{bridge}{when}, memory for each site", value=kib, unit="KiB", note=f"{mib:,.0f} MiB"
        )

    @contextmanager
    def _cost(self, what: str) -> Iterator[list[Measurement]]:
        """Measure the first bridge while it reads what the block writes."""
        pid, rows = self._gateway.pids["bridge"], list[Measurement]()
        cpu_s, mib, records = cpu_seconds(pid), resident_mib(pid), len(self._names)
        yield rows
        self._wait_until_idle()
        cpu_us, size = 1e6 * (cpu_seconds(pid) - cpu_s) / records, 2**20 * (resident_mib(pid) - mib) / records
        rows.append(Measurement(subject=f"bridge, CPU time for {what}", value=cpu_us, unit="us", note=f"{size:,.0f} B"))

    def _cpu_s(self, names: Iterable[str]) -> dict[str, float]:
        return {name: cpu_seconds(self._gateway.pids[name]) for name in names}

    def _wait_until_idle(self) -> None:
        pids = [self._gateway.pids[name] for name in self._gateway.bridge_ports]
        deadline_s = time.monotonic() + 5 * START_S_MAX
        while time.monotonic() < deadline_s:
            busy = 0
            for _ in range(_LOOKS):
                time.sleep(_LOOK_S)
                # A process that waits for a core is busy too, although it takes no CPU time.
                busy += any(psutil.Process(pid).status() == psutil.STATUS_RUNNING for pid in pids)
            if busy < _BUSY_SHARE * _LOOKS:
                return
        raise TimeoutError(f"the processes {pids} stay busy")

    def _write_producers(self) -> None:
        """A bridge reads these only when it starts, or has work for sites of its own."""
        cluster, topics = secrets.token_urlsafe(16), [secrets.token_urlsafe(16) for _ in range(2)]
        for number in range(STARTS * len(self._names)):
            epochs, floors = (Epoch(secrets.token_hex(8), number, OPEN_END),), (number,) * 4
            streams = {
                STREAM: Reach(epochs, 0, {number % 4: Mark(number + 1, 7 * number)}, topics[0], floors),
                LOSS_STREAM: Reach(epochs, 0, {}, topics[1]),
            }
            record = ProducerRecord(self._names[number % len(self._names)], _now_ms(), cluster, streams)
            self._producer.produce(PRODUCERS_STREAM, record.encode(), str(number))
        assert not self._producer.flush(START_S_MAX)

    def _write_reports(self) -> None:
        now_ms = _now_ms()
        report = StatusReport(
            edge=_NAME,
            online=True,
            session=_SESSION,
            time_ms=now_ms,
            started_ms=self._writer.started_ms,
            interval_ms=6 * 3_600_000,
            software="tidegate 0.5.0",
            watched=False,
            linger_ms=0,
            received_events=1,
            devices_connected=DEVICES,
            devices_known=DEVICES,
            address="127.0.0.1",
            upgrade=UpgradeReport(state=UpgradeState.IDLE),
            complete_ms=now_ms,
            streams=(StreamStatus(name=STREAM, stored=1, freed=1),),
            devices=tuple(
                DeviceStatus(name=f"sensor-{number}", connected=True, events=1, last_event_time_ms=now_ms)
                for number in range(DEVICES)
            ),
        )
        self._write_for_each_site(report)

    def _write_for_each_site(self, report: StatusReport) -> None:
        payload = report.encode()
        headers = [(key.decode(), value) for key, value in (*self._writer.headers(), (HEADER, b"0123456789abcdef"))]
        for name in self._names:
            self._producer.produce(EDGES_STREAM, payload.replace(_NAME.encode(), name.encode()), name, headers=headers)
        assert not self._producer.flush(START_S_MAX)

    @contextmanager
    def _other_bridge(self) -> Iterator[None]:
        """Write the reports of the sites' bridge, without which they would count as offline."""
        name, started_ms = self._writer
        fields = {"bridge": name, "online": True, "started_ms": started_ms, "through_broker": False}
        stopped = threading.Event()

        def report() -> None:
            while not stopped.wait(3):
                own = {"time_ms": _now_ms(), "edges_online": len(self._names)}
                self._producer.produce(BRIDGES_STREAM, json.dumps(fields | own), name)

        thread = threading.Thread(target=report)
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            thread.join()


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
