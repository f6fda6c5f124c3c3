"""Measures the peak resident memory of a real edge whose devices fill all of its default limits at once."""

import os
import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from tests.edge.raw_devices import connect, packet, publish, receive, text
from tests.support.certificates import Authority, tls_options
from tests.support.gateway import Gateway
from tests.support.markdown import manual
from tests.support.ports import free_port
from tidegate_admin.observe.doctor.checks import make_plan
from tidegate_broker.password_file import PasswordHash
from tidegate_edge.configuration.accounts import StoredAccounts
from tidegate_edge.memory import DEFAULT_PEAK_BYTES
from tidegate_edge.settings import EdgeSettings
from tidegate_runtime.files import allow_open_files
from tidegate_wire.uplink.device_accounts import ACCOUNTS_MAX, Account, AccountUpdate

PATIENCE_S = 600
DEFAULTS = EdgeSettings(id="e1", data_dir=Path("unused"), uplink="mqtt://127.0.0.1:1")
CONFIG = """
tls_require_certificate = false
allow_anonymous = true
disk_write_budget_gb_day = 0
local = ["in/#", "cmd/#", "home/#"]

[[streams]]
name = "climate"
topics = ["z/#"]
device_topic = "z/{device}"
deadband = { t = 0.2, h = 1 }
device_events_per_s_max = 10
latest = true
"""


class Load:
    """Fills the limits of a site, and measures its edge's memory."""

    def __init__(self, gateway: Gateway) -> None:
        self.gateway, self.site = gateway, gateway.add_site("e1", CONFIG)
        self.plain, self.secure = gateway.ports["e1"], free_port()
        self.identity = Authority(gateway.directory / "pki").identity("e1")
        self.peak_bytes = 0

    @contextmanager
    def edge(self):
        edge = self.gateway.launch("e1", f"--tls-listen=127.0.0.1:{self.secure}", *tls_options(self.identity))
        edge.wait_ready(PATIENCE_S)
        self.measure("started")
        yield
        edge.terminate(PATIENCE_S)

    def measure(self, stage: str) -> None:
        status = dict(
            line.split(":", 1) for line in Path(f"/proc/{self.site.edge.pid}/status").read_text().splitlines()
        )
        now, peak = (1024 * int(status[name].split()[0]) for name in ("VmRSS", "VmHWM"))
        self.peak_bytes = max(self.peak_bytes, peak)
        print(f"{stage:<40} {now / 1e6:4.0f} MB, peak {peak / 1e6:4.0f} MB", flush=True)  # noqa: T201

    def logged(self, event: str) -> bool:
        return event in self.site.edge.output()

    def install(self) -> None:
        (data_dir := self.gateway.data_dir("e1")).mkdir(mode=0o700)
        password = str(PasswordHash.of(b"secret", bytes(12), 1))
        accounts = {
            f"meter-{n:05}": Account(password_hash=password, publish=tuple(f"meters/{n}/{k}/#" for k in range(34)))
            for n in range(ACCOUNTS_MAX)
        }
        StoredAccounts().updated(AccountUpdate(accounts=accounts)).write(data_dir)

    def fill_stored_state(self) -> None:
        """Fill retained messages, sessions, subscriptions, retransmission windows and queues."""
        sessions = DEFAULTS.sessions_max - DEFAULTS.connections_max - 100

        def visit(number: int) -> None:
            name = f"device-{number:06}"
            with connect(self.plain, name, [f"cmd/{name}/{k}" for k in range(5)]) as link:
                publish(link, [(f"sensors/{name}", b"%d" % k) for k in range(8)])

        with connect(self.plain, "hub") as hub:
            size = DEFAULTS.retained_bytes_max // DEFAULTS.retained_messages_max - 25
            topics = [f"home/room{n // 100}/dev{n}/config" for n in range(DEFAULTS.retained_messages_max)]
            publish(hub, [(topic, os.urandom(size)) for topic in topics], first_byte=0x33)
            self.measure("retained messages")
            with ThreadPoolExecutor(100) as pool:
                list(pool.map(visit, range(sessions)))
            self.measure("sessions")
            count = DEFAULTS.queue_total_bytes_max // 300
            publish(hub, [(f"cmd/device-{n % sessions:06}/{n % 5}", os.urandom(8)) for n in range(count)])
            self.measure("queues")
        assert self.logged("mqtt_not_retained")
        assert self.logged("mqtt_queue_trimmed")

    def fill_the_rest(self, stack: ExitStack) -> None:
        """Fill the tables of stream policies, births, QoS 2 exchanges, connections and buffers, and drain a backlog."""
        tls = ssl.create_default_context(cafile=self.identity.authorities)
        hub = stack.enter_context(connect(self.plain, "hub"))
        publish(hub, [(f"z/s{n}", b'{"t":20.5,"h":40}') for n in range(55_000)])
        self.measure("stream policies")
        publish(hub, [(f"spBv1.0/g/NBIRTH/n{n}", os.urandom(20_000)) for n in range(900)])
        self.measure("births")
        for number in range(2):
            link = stack.enter_context(connect(self.plain, f"qos2-{number}"))
            publish(link, [("in/nobody", b"")] * (DEFAULTS.endpoint_limits.qos2_total_max // 2), first_byte=0x34)
        self.measure("QoS 2 exchanges")

        def secure_device(number: int) -> socket.socket:
            link = stack.enter_context(connect(self.secure, f"tls-{number}", [f"in/{number}"], tls))
            link.sendall(echoed := packet(0x30, text(f"in/{number}") + bytes(200_000)))
            receive(link, len(echoed))
            return link

        def camera(link: socket.socket) -> None:
            with suppress(OSError, AssertionError):  # the edge closes the largest holders of its full buffers
                publish(link, [("camera", os.urandom(900_000)) for _ in range(12)])

        pool = stack.enter_context(ThreadPoolExecutor(40))
        links = list(pool.map(secure_device, range(DEFAULTS.connections_max - 10)))
        self.measure("TLS connections")
        for link in links[:24]:
            with suppress(OSError):
                link.sendall(packet(0x30, text("camera") + bytes(950_000))[:-10])
        list(pool.map(camera, links[100:112]))
        self.measure("buffers")
        self.gateway.start("core", "bridge")
        self.site.edge.wait_for_log("producer_taken", PATIENCE_S)
        list(pool.map(camera, links[200:212]))
        time.sleep(10)  # the edge sends batches meanwhile
        self.measure("draining the backlog")


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.real_start
def test_an_edge_at_all_its_default_limits_fits_its_memory_plan(tmp_path):
    allow_open_files()
    with Gateway(tmp_path) as gateway:
        load = Load(gateway)
        load.install()
        with load.edge():
            load.fill_stored_state()
        with load.edge(), ExitStack() as stack:
            load.fill_the_rest(stack)
    assert load.peak_bytes <= DEFAULT_PEAK_BYTES < 512e6


def test_doctor_and_the_manual_use_the_measured_figure():
    def needed(**changes):
        return make_plan("edge", DEFAULTS.model_dump(mode="json") | changes).memory_bytes

    assert needed() == make_plan("edge", {}).memory_bytes == needed(sessions_max="invalid") == DEFAULT_PEAK_BYTES
    assert needed(queue_total_bytes_max=2**30) > 2**30
    assert needed(sessions_max=1_000) < DEFAULT_PEAK_BYTES
    for page in ("reference/mqtt", "install/sizing"):
        assert f"needs up to {DEFAULT_PEAK_BYTES // 2**20} MiB" in manual(page)
