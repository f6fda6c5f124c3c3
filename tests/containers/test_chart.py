"""The Helm chart, with the values of docs/install/kubernetes.md."""

import json
import re
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
import yaml
from paho.mqtt import publish
from paho.mqtt.client import CallbackAPIVersion, Client

from tests.containers.engine import ADDRESS
from tests.containers.kubernetes import CHART, DEADLINE_S, NAMESPACE, ROOT, ControlPlane, Pod, helm, rendered
from tests.support.apache_kafka import ApacheKafka, kafka_jars
from tests.support.commits import V0_6_0
from tests.support.postgres import Postgres, query, row_count
from tests.support.waiting import wait_until
from tidegate_wire.uplink.bridge_list import BRIDGES_MAX

pytestmark = pytest.mark.timeout(1200)

PAGE = (ROOT / "docs/install/kubernetes.md").read_text()
VALUES, MQTT_SINK, POD_VALUES = map(yaml.safe_load, re.findall(r"(?s)```yaml\n(.*?)```", PAGE))
PODS = f"/api/v1/namespaces/{NAMESPACE}/pods"
AWKWARD = """$(TZ) $$ {{ .Release }} "a": 'b' #c \\n é 🧊"""
POD_SECURITY = {"runAsNonRoot": True, "runAsUser": 1883, "runAsGroup": 1883, "fsGroup": 1883}
POD_SECURITY |= {"fsGroupChangePolicy": "OnRootMismatch", "seccompProfile": {"type": "RuntimeDefault"}}
SECURITY = {"allowPrivilegeEscalation": False, "readOnlyRootFilesystem": True, "capabilities": {"drop": ["ALL"]}}


def variables(pod):
    return {one["name"]: one.get("value") for one in pod["spec"]["containers"][0]["env"]}


def test_a_restricted_namespace_admits_the_pod_and_changed_values_replace_it(tmp_path):
    seen = set()

    def next_pod():
        def new():
            return [one for one in cluster.items("pods") if one["metadata"]["uid"] not in seen]

        wait_until(new, DEADLINE_S, "the controllers create a pod")
        (pod,) = cluster.items("pods")
        seen.add(pod["metadata"]["uid"])
        return pod

    def routed():
        slices = cluster.items("endpointslices", "apis/discovery.k8s.io/v1")
        ready = [one for one in slices if any(end["conditions"]["ready"] for end in one["endpoints"] or ())]
        return {port["name"]: port["port"] for one in ready for port in one["ports"]}

    def claims():
        found = (one["metadata"] for one in cluster.items("persistentvolumeclaims"))
        return {one["name"]: one["uid"] for one in found if "deletionTimestamp" not in one}

    with ControlPlane(tmp_path) as cluster:
        assert re.search(r"kubectl exec .* site add .*", PAGE)[0] in cluster.helm("install", VALUES)
        pod, kept = next_pod(), claims()
        assert kept.keys() == {"tidegate-gateway", "tidegate-ca", "tidegate-backups"}
        assert not any("projected" in volume for volume in pod["spec"]["volumes"])
        with pytest.raises(PermissionError, match="violates PodSecurity"):
            cluster.request(PODS, {"metadata": {"name": "lax"}, "spec": pod["spec"] | {"securityContext": {}}})

        broken = {"podIP": "10.244.0.2", "phase": "Running", "conditions": [{"type": "Ready", "status": "False"}]}
        cluster.request(f"{PODS}/{pod['metadata']['name']}/status", {"status": broken}, "PATCH")
        wait_until(routed, DEADLINE_S, "the Service routes to a pod that is not ready")
        assert routed() == {"sites": 8443}

        rules = f"  # {AWKWARD}\r\n---\n\t\n"
        cluster.helm("upgrade", VALUES | {"alarms": VALUES["alarms"] | {"rules": rules}})
        next_pod()
        assert [one["data"] for one in cluster.items("configmaps")] == [{"alarms.toml": rules}]

        assert "can't move them" in cluster.helm("upgrade", VALUES | {"kafka": {"secret": "kafka"}}, fails=True)
        moved = {"ports": {"sites": 443}}
        assert "connect to port 8883" in cluster.helm("upgrade", VALUES | {"service": moved}, fails=True)
        sinks = VALUES["sinks"] | MQTT_SINK["sinks"] | {"parquet": {"settings": {"to": "s3://archive"}}}
        cluster.helm("upgrade", VALUES | {"service": moved | {"formerSitePorts": [8883]}, "sinks": sinks})
        assert variables(next_pod())["TIDEGATE_SETUP_SITE_PORT"] == "443"
        ports = cluster.items("services")[0]["spec"]["ports"]
        assert {one["port"] for one in ports if one["targetPort"] == "sites"} == {443, 8883}

        assert "Open TCP 8885-8886" in cluster.helm("upgrade", VALUES | {"service": moved, "bridges": 3})
        pod = next_pod()
        assert variables(pod)["TIDEGATE_SETUP_BRIDGE_PORTS"] == "8885-8886"
        cluster.request(f"{PODS}/{pod['metadata']['name']}/status", {"status": broken}, "PATCH")
        wait_until(lambda: routed().get("bridge-3") == 8886, DEADLINE_S, "the Service routes to the third bridge")

        cluster.request(f"/api/v1/namespaces/{NAMESPACE}/serviceaccounts", {"metadata": {"name": "gateway"}})
        cluster.helm("upgrade", VALUES | {"service": moved} | POD_VALUES)
        pod = next_pod()["spec"]
        assert (pod["serviceAccountName"], pod["affinity"]) == ("gateway", POD_VALUES["affinity"])
        assert pod["securityContext"] == POD_SECURITY | POD_VALUES["podSecurityContext"]
        assert not any("projected" in volume for volume in pod["volumes"])
        for one in pod["containers"]:
            assert one["securityContext"] == SECURITY | POD_VALUES["securityContext"]
            assert one["env"][-1:] == POD_VALUES["extraEnv"]

        cluster.helm("uninstall")
        cluster.helm("install", VALUES | {"service": {"type": "NodePort"}, "kafka": {"secret": "kafka.login"}})
        assert [one["nodePort"] for one in cluster.items("services")[0]["spec"]["ports"]] == [30883]
        assert claims() == kept


def test_only_a_gateway_of_an_earlier_chart_has_kafka_ports_that_its_values_do_not_name(tmp_path):
    def ports_after(verb, chart=CHART, **ports):
        cluster.helm(verb, VALUES | {"service": {"ports": ports}}, chart=chart)
        return {one["name"]: one["port"] for one in cluster.items("services")[0]["spec"]["ports"]}

    closed, kafka = {"sites": 8883}, {"readers": 9097, "operators": 9092}
    with ControlPlane(tmp_path) as cluster:
        assert ports_after("install") == ports_after("upgrade") == closed
        assert ports_after("upgrade", readers=19097) == closed | {"readers": 19097}
        assert ports_after("upgrade") == closed
        cluster.helm("uninstall")
        assert ports_after("install") == closed

        cluster.helm("uninstall")
        for claim in cluster.items("persistentvolumeclaims"):
            path = f"/api/v1/namespaces/{NAMESPACE}/persistentvolumeclaims/{claim['metadata']['name']}"
            cluster.request(path, {"metadata": {"finalizers": None}}, "PATCH")
            cluster.request(path, method="DELETE")
        earlier = V0_6_0.tree() / CHART.relative_to(ROOT)
        assert ports_after("install", earlier) == closed | kafka
        claims = {one["metadata"]["uid"] for one in cluster.items("persistentvolumeclaims")}
        cluster.helm("uninstall")
        assert ports_after("install") == closed | kafka
        assert ports_after("upgrade", earlier) == ports_after("upgrade") == ports_after("upgrade") == closed | kafka
        assert ports_after("upgrade", operators=0) == closed | {"readers": 9097}
        cluster.helm("uninstall")
        assert {one["metadata"]["uid"] for one in cluster.items("persistentvolumeclaims")} == claims


def test_settings_stay_text_and_only_admin_has_the_ca_and_the_backups():
    settings = {"to": AWKWARD, "values": False, "disk_free_bytes_min": 20_000_000_000}
    sinks = VALUES["sinks"] | MQTT_SINK["sinks"] | {"parquet": {"settings": settings}}
    objects = rendered(VALUES | {"sinks": sinks, "persistence": {"backups": {"existingClaim": "123"}}})
    pod = objects["Deployment"]["spec"]["template"]
    assert set(variables(pod)["TIDEGATE_SETUP_SET"].splitlines()) >= {
        f"sink-parquet.to={AWKWARD.replace('$', '$$')}",
        "sink-parquet.values=false",
        "sink-parquet.disk_free_bytes_min=20000000000",
    }
    assert {"name": "backups", "persistentVolumeClaim": {"claimName": "123"}} in pod["spec"]["volumes"]
    ports = [port["containerPort"] for one in pod["spec"]["containers"] for port in one.get("ports", ())]
    assert len(ports) == len(set(ports))
    for one in pod["spec"]["containers"]:
        assert one.keys().isdisjoint({"livenessProbe", "startupProbe"})
        assert any(mount["name"] in ("ca", "backups") for mount in one["volumeMounts"]) == (one["name"] == "admin")


def pod_spec(values):
    return rendered(VALUES | values)["Deployment"]["spec"]["template"]["spec"]


@pytest.mark.parametrize("values", [{}, dict.fromkeys(POD_VALUES)], ids=["defaults", "values of an older chart"])
def test_the_pod_is_confined_unless_a_value_says_otherwise(values):
    pod = pod_spec(values)
    assert pod["securityContext"] == POD_SECURITY
    assert [one["securityContext"] for one in pod["containers"]] == [SECURITY] * 5
    assert pod.keys().isdisjoint({"serviceAccountName", "affinity"})


def test_a_security_default_can_be_changed_turned_off_or_removed_and_variables_stay_as_given():
    extra = [{"name": "A", "value": AWKWARD}, {"name": "B", "valueFrom": {"secretKeyRef": {"name": "b", "key": "c"}}}]
    pod = pod_spec(
        {
            "podSecurityContext": {"fsGroup": None, "runAsGroup": 0, "runAsUser": 1_000_680_000},
            "securityContext": {"readOnlyRootFilesystem": False, "capabilities": {"add": ["NET_BIND_SERVICE"]}},
            "serviceAccountName": "123",
            "extraEnv": extra,
        }
    )
    kept = {name: value for name, value in POD_SECURITY.items() if name != "fsGroup"}
    assert pod["securityContext"] == kept | {"runAsGroup": 0, "runAsUser": 1_000_680_000}
    assert pod["serviceAccountName"] == "123"
    changed = {"readOnlyRootFilesystem": False, "capabilities": {"drop": ["ALL"], "add": ["NET_BIND_SERVICE"]}}
    assert [(one["securityContext"], one["env"][-2:]) for one in pod["containers"]] == [(SECURITY | changed, extra)] * 5


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"extraEnv": [{"name": "TZ", "value": "UTC"}]}, "such as timeZone"),
        ({"extraEnv": [{"name": "PORT", "value": 1}]}, "extraEnv"),
        ({"extraEnv": [{"value": "nameless"}]}, "extraEnv"),
        ({"affinity": {"nodeSelectorTerms": {}}}, "nodeSelectorTerms"),
        ({"serviceAccountName": "a\nb"}, "serviceAccountName"),
        ({"host": ""}, "--set host="),
        ({"image": ""}, "--set image="),
        ({"replicas": 2}, "replicas"),
        ({"bridge": {"settings": {"log_level": "info\ncore.node_id=2"}}}, "log_level"),
        ({"service": {"ports": {"sites": 9092, "operators": 9092}}}, "use a port twice"),
        ({"bridges": 0}, "a gateway needs one"),
        ({"bridges": BRIDGES_MAX + 1}, f"list of bridges holds {BRIDGES_MAX}"),
        ({"bridges": 3, "service": {"ports": {"sites": 8886}}}, "use a port twice"),
        ({"bridges": 3, "service": {"ports": {"bridges": 8442}}}, "port 8443, which the pod uses"),
        ({"alarms": {"kafkaSecret": "login"}}, "also set kafka.secret"),
        ({"sinks": {"postgres": {"dsn": "postgresql://me:w/et@db/sensors"}}}, "passwordSecret"),
        ({"sinks": {"mqtt": {"settings": {"broker": "mqtts://me:wet@broker"}}}}, "broker_password_file"),
        ({"sinks": {"postgres": {"dsn": "host=db password=wet"}}}, "passwordSecret"),
    ],
)
def test_wrong_values_are_refused(values, message):
    assert message in helm("template", VALUES | values, fails=True)


class Surroundings:
    """What a user has beside the pod: a database, a webhook and a site."""

    def __init__(self, engine, postgres, webhook, folder):
        self.engine, self.messages, self.sent = engine, webhook.messages, 0
        query(postgres.dsn(), f"CREATE USER sink PASSWORD $text${AWKWARD}$text$")
        query(postgres.dsn(), "CREATE DATABASE sensors OWNER sink")
        self.dsn = postgres.dsn("sensors")
        sink = VALUES["sinks"]["postgres"] | {"dsn": f"postgresql://sink@{ADDRESS}:{postgres.port}/sensors"}
        self.values = VALUES | {"image": "localhost/tidegate-server", "sinks": {"postgres": sink}}
        self.values["imagePullPolicy"] = "Never"
        url = f"http://{ADDRESS}:{webhook.server_port}/alarms"
        self.pod = Pod(engine, {"database": {"password": AWKWARD}, "notify": {"url": url}}, folder)

    def join(self):
        printed = self.pod.tidegate("site", "add", "plant-1", "--device", "pump")
        self.login = {"username": "pump", "password": re.search(r"password of pump: (\S+)", printed)[1]}
        token = re.search(r"eyJ\S+", printed)[0]
        options = ("--name=edge", "-p=1883:1883", "-v=edge:/var/lib/tidegate", f"-e=TIDEGATE_TOKEN={token}")
        self.engine.docker("run", "-d", *options, "tidegate-edge")

        def logs_in():
            with suppress(OSError):
                device = Client(CallbackAPIVersion.VERSION2)
                device.username_pw_set(**self.login)
                device.connect(ADDRESS)
                device.loop(5)
                return device.is_connected() and not device.disconnect()

        self.engine.wait_until_healthy("edge")
        wait_until(lambda: logs_in() or time.sleep(1), DEADLINE_S, "the edge has the device's account")

    def wait_for_bridges(self, *names):
        def states():
            rows = map(json.loads, re.findall(r"(?m)^{.*", self.pod.tidegate("version", "--all", "--json")))
            return {row["name"]: row["state"] for row in rows if row["part"] == "bridge"}

        wait_until(states, DEADLINE_S, str(names), every_s=1, holds=dict.fromkeys(names, "online").__eq__)

    def warm_a_freezer(self):
        self.sent += 1
        publish.single(f"freezers/{self.sent}", '{"celsius": -3}', qos=1, hostname=ADDRESS, auth=self.login)

    def wait_for_alarm(self):
        subject = f"freezer too warm at plant-1, freezers/{self.sent}"
        wait_until(lambda: any(subject in one for one in self.messages), DEADLINE_S, "the alarm arrives")

    def wait_for_rows(self):
        wait_until(lambda: row_count(self.dsn) >= self.sent or time.sleep(0.5), DEADLINE_S, "the readings are in SQL")
        topics = query(self.dsn, "SELECT topic FROM readings ORDER BY 1")
        assert topics == [(f"freezers/{number + 1}",) for number in range(self.sent)]


class Webhook(BaseHTTPRequestHandler):
    def do_POST(self):
        self.server.messages.append(self.rfile.read(int(self.headers["Content-Length"])).decode())
        self.send_response(204)
        self.end_headers()


@pytest.fixture
def user(engine, tmp_path):
    with engine.inside(), Postgres("-h", "0.0.0.0") as postgres, HTTPServer(("", 0), Webhook) as webhook:
        Path(query(postgres.dsn(), "SHOW hba_file")[0][0]).write_text("host all all all scram-sha-256\n")
        query(postgres.dsn(), "SELECT pg_reload_conf()")
        webhook.messages = []
        threading.Thread(target=webhook.serve_forever, daemon=True).start()
        try:
            yield Surroundings(engine, postgres, webhook, tmp_path)
        finally:
            webhook.shutdown()


def test_on_the_built_in_core_a_site_outlasts_the_pod_and_its_volumes(user):
    pod = user.pod
    pod.start(user.values | {"bridges": 3})
    pod.wait_until_ready()
    user.join()
    user.wait_for_bridges("bridge-1", "bridge-1.2", "bridge-1.3")
    user.warm_a_freezer()
    user.wait_for_alarm()
    user.wait_for_rows()
    pod.tidegate("server", "backup", "/backups")

    pod.delete("tidegate-gateway", "tidegate-ca")
    user.warm_a_freezer()
    pod.start(user.values | {"bridges": 2})
    assert "is restored" in pod.wait_until_ready()
    user.wait_for_bridges("bridge-1", "bridge-1.2")
    user.wait_for_alarm()
    user.wait_for_rows()
    key = ("cat", "/var/lib/tidegate/etc/tidegate/tls/admin.key")
    assert "PRIVATE KEY" in user.engine.docker("exec", "gateway-admin", *key)
    assert "No such file" in user.engine.run("docker", "exec", "gateway-bridge", *key, check=False).stderr

    pod.delete()
    user.warm_a_freezer()
    pod.start(user.values | {"sinks": {}})
    assert "uninstalled tidegate-sink-postgres" in pod.wait_until_ready()
    user.wait_for_alarm()
    user.wait_for_bridges("bridge-1")


@pytest.fixture(scope="module")
def jars():
    """Get Apache Kafka before `user` enters a network namespace, from which Maven can't download it."""
    return kafka_jars()


@pytest.mark.usefixtures("jars")
def test_on_apache_kafka_a_reading_reaches_sql_and_raises_an_alarm(user, tmp_path):
    module = "org.apache.kafka.common.security.plain.PlainLoginModule"
    kafka = ApacheKafka(tmp_path, sasl_enabled_mechanisms="PLAIN", broker_session_timeout_ms="60000")
    properties = kafka.nodes[1].properties
    properties["listeners"] += f",PODS://{ADDRESS}:9094"
    properties["listener.security.protocol.map"] = "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,PODS:SASL_PLAINTEXT"
    properties["listener.name.pods.plain.sasl.jaas.config"] = f'{module} required user_kafka="wet" user_alarms="dry";'
    for name, password in {"kafka": "wet", "alarms": "dry"}.items():
        login = f"bootstrap.servers={ADDRESS}:9094\nsecurity.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\n"
        login += f"sasl.username={name}\nsasl.password=${{file:login:password}}\n"
        user.pod.secrets[name] = {"client.properties": login, "login": f"password={password}"}
    own = {"kafka": {"secret": "kafka"}, "alarms": VALUES["alarms"] | {"kafkaSecret": "alarms"}}
    with kafka:
        user.pod.start(user.values | own | {"service": {"type": "NodePort"}, "bridges": 2})
        assert "port 30883" in user.pod.wait_until_ready()
        assert "core" not in user.pod.containers
        user.join()
        user.wait_for_bridges("bridge-1", "bridge-1.2")
        user.warm_a_freezer()
        user.wait_for_alarm()
        user.wait_for_rows()
