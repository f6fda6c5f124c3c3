"""The gateway of the soak test, as the install commands set it up: a server with three sinks and alarms, two sites."""

from contextlib import ExitStack, contextmanager

from tests.alarms.receivers import webhook
from tests.support.gateway import Gateway
from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.postgres import Postgres
from tests.support.processes import mosquitto_broker
from tests.support.relay import Relay
from tests.support.server import systemctl

RULES = """
[[alarm]]
name = "too warm"
topic = "freezers/+"
field = "celsius"
above = -15

[[alarm]]
name = "silent"
topic = "freezers/+"
silent_for = "5m"

[[notify]]
url = "{url}"
"""


class SoakGateway(Gateway):
    """The site `flapping` has its uplink through `relay`, and the site `restarting` is there to be restarted."""

    def set_up(self):
        self._broker_port = free_port()
        self._broker = self.enter_context(ExitStack())
        self._start_broker()
        self._postgres, self.hook = self.enter_context(Postgres()), self.enter_context(webhook())
        self.dsn = self._postgres.new_database()
        server = self.install().server
        self.relay = self.enter_context(Relay(server.ports["uplink"]))
        self.sites = {
            "flapping": self.install_site("flapping", f"--set=uplink=mqtts://localhost:{self.relay.port}"),
            "restarting": self.install_site("restarting"),
        }
        self.archive = server.root / "var/lib/tidegate/sink-parquet/archive"
        server.must("sink", "postgres", "install", f"--set=dsn={self.dsn}")
        server.must("sink", "parquet", "install", f"--set=to={self.archive}", "--set=batch_wait_s=10")
        server.must("sink", "mqtt", "install", f"--set=broker=mqtt://127.0.0.1:{self._broker_port}")
        (server.home / "alarms.toml").write_text(RULES.format(url=self.hook.url))
        server.must("alarms", "install", "alarms.toml")
        components = ("core", "bridge", "alarms", "sink-postgres", "sink-parquet", "sink-mqtt")
        self.running = {name: (server, name) for name in components}
        """The machine and the component of each service that must be running now."""
        self.running |= {f"edge {name}": (site, "edge") for name, site in self.sites.items()}

    def _start_broker(self):
        self._broker.enter_context(mosquitto_broker(require_peer("mosquitto"), self.directory, port=self._broker_port))

    @contextmanager
    def without_core(self):
        core = self.running.pop("core")
        systemctl(self.server, "stop", "core")
        yield
        systemctl(self.server, "start", "core")
        self.running["core"] = core

    @contextmanager
    def without_database(self):
        """The MQTT sink's broker and the alarms' webhook fail too."""
        self._postgres.kill()
        self._broker.close()
        self.hook.status = 503
        yield
        self._postgres.start()
        self._start_broker()
        self.hook.status = 200
