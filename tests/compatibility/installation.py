"""One ordinary installation, of any version: two sites, a mapping, every sink, and alarms to every kind of destination.

All of its programs are processes of that version, which get only options and settings that release 0.5.0 documents.
"""

import json
import subprocess
import sys
from contextlib import ExitStack

import pyarrow.parquet

from tests.alarms.receivers import get, mail_server, peer_server, webhook
from tests.sinks import mqtt_rig
from tests.sinks.rig import minio
from tests.support.commits import parts_of
from tests.support.gateway import Gateway
from tests.support.ports import free_port, free_ports
from tests.support.processes import TidegatePart

PATIENCE_S = 300
SITES = ("edge", "mill")
RULES = """
time_zone = "UTC"
status_after = "1d"

[[alarm]]
name = "too warm"
topic = "freezers/+"
field = "celsius"
above = -15

[[alarm]]
name = "door open"
topic = "zigbee2mqtt/+"
field = "contact"
state = false
"""
SERVICES = {
    "Slack": "https://hooks.slack.com/services/TEAM/BOT/TOKEN",
    "Discord": "https://discord.com/api/webhooks/1234567890/TOKEN",
    "Mattermost": "mmosts://chat.example.com/TOKEN",
    "Telegram": "tgram://123456789:secret/4242",
    "Matrix": "matrixs://TOKEN@matrix.example.com/#alarms:example.com",
    "ntfy": "ntfys://ntfy.example.com/TOPIC",
    "PagerDuty": "pagerduty://INTEGRATION_KEY@API_KEY",
    "a webhook with a header": "jsons://ops.example.com/alarms?+Authorization=Bearer%20TOKEN",
}
"""These have fixed or public hosts, so a proxy on loopback answers in their place."""
HOSTS = {name: url.split("/")[2].rpartition("@")[2] for name, url in SERVICES.items()}
HOSTS |= {"Telegram": "api.telegram.org", "PagerDuty": "events.pagerduty.com"}


class Installation(ExitStack):
    def __init__(self, directory, python_path, dsn, proxy):
        super().__init__()
        self.directory, self.dsn, self.proxy = directory, dsn, proxy
        self._python_path = python_path
        self.python_command = ["env", f"--chdir={directory}", f"PYTHONPATH={python_path}", sys.executable, "-u"]

    def start(self):
        with parts_of(self._python_path):
            options = {"core": ["--group-initial-delay-ms", "0"]}
            self.gateway = gateway = self.enter_context(Gateway(self.directory, options=options))
            self.sites = {"edge": gateway.site, "mill": gateway.add_site("mill")}
            self.core = gateway.address("core")
            gateway.start("core")
            self.tidegate("stream", "create", "events")
            gateway.start("bridge", *SITES)
            self.tidegate("mapping", "set", "plant/+/data", "--records=$.items[*]", "--name=pt", "--value=reading")
            self.tidegate("mapping", "set", "freezers/+", "--field=celsius unit=°C error_codes=-127")
            broker_port = self.enter_context(mqtt_rig.broker(self.directory))
            self.republished = self.enter_context(mqtt_rig.subscriber(broker_port))
            self._service("sink", "mqtt", "--stream=events", f"--broker=mqtt://127.0.0.1:{broker_port}")
            self._service("sink", "postgres", "--stream=events", f"--dsn={self.dsn}")
            self._start_alarms()

    def _service(self, *words, env=None):
        name = "-".join(word for word in words if not word.startswith("-"))
        part = TidegatePart([*words, f"--core={self.core}"], self.directory, name=name, env=env)
        self.enter_context(part).wait_ready()

    def _start_alarms(self):
        self.webhook, self.mail = self.enter_context(webhook()), self.enter_context(mail_server())
        at = self._alertmanager = f"127.0.0.1:{free_port()}"
        (config := self.directory / "alertmanager.yml").write_text("route: {receiver: a}\nreceivers: [{name: a}]\n")
        flags = [f"--config.file={config}", f"--storage.path={self.directory}/alerts", f"--web.listen-address={at}"]
        flags.append("--cluster.listen-address=")
        self.enter_context(peer_server(self.directory, f"http://{at}/-/ready", "prometheus-alertmanager", *flags))
        urls = [self.webhook.url, self.mail.url, f"alertmanager://{at}", *SERVICES.values()]
        (rules := self.directory / "alarms.toml").write_text(
            RULES + "".join(f'[[notify]]\nurl = "{url}"\n' for url in urls)
        )
        proxy = f"http://{self.proxy.at}"
        env = {"http_proxy": proxy, "https_proxy": proxy, "no_proxy": "127.0.0.1"}
        self._service("alarms", f"--config={rules}", env=env)

    def python(self, *arguments):
        """Run a program on this version's libraries, and return its output."""
        command = [*self.python_command, *arguments]
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=PATIENCE_S)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def tidegate(self, *words):
        return self.python("-m", "tidegate", *words, f"--core={self.core}")

    def alerts(self):
        """Return what Alertmanager has."""
        return json.loads(get(f"http://{self._alertmanager}/api/v2/alerts"))

    def messages_to(self, name):
        """Return what the webhook, the mail server or one of `SERVICES` has got."""
        if name == "webhook":
            return self.webhook.posts
        if name == "mail":
            return [(one["To"], one["Subject"], one.get_body(("plain",)).get_content()) for one in self.mail.mails]
        return [one.body for one in self.proxy.requests if one.headers["Host"] == HOSTS[name] and one.body]

    def archive(self):
        """Run the Parquet sink, and return its files as one table."""
        self.tidegate("sink", "parquet", "--stream=events", "--to=archive", "--values", "--until-end")
        return pyarrow.parquet.read_table(self.directory / "archive/events", partitioning=None)

    def archive_in_s3(self):
        port, console_port = free_ports(2)
        (self.directory / "s3.secret").write_text("correct-horse")
        options = [f"--s3-endpoint=http://127.0.0.1:{port}", "--s3-region=us-east-1", "--s3-access-key=tidegate"]
        options += ["--s3-secret-key-file=s3.secret", "--to=s3://sensors/archive", "--group=s3"]
        with minio(self.directory, port, console_port) as s3:
            s3.create_dir("sensors")
            self.tidegate("sink", "parquet", "--stream=events", "--until-end", *options)
            return pyarrow.parquet.read_table("sensors/archive/events", filesystem=s3, partitioning=None)
