"""Tests `tidegate demo` and `tidegate dev` on a cluster that they did not start, on Apache Kafka, and via a broker."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys

import pytest

from tests.e2e.demo import Demo
from tests.e2e.dev_environment import Dev
from tests.support.apache_kafka import POM, ROOT, maven_jars
from tests.support.certificates import Authority, tls_options
from tests.support.kafka_requests import create_topic, produce
from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.processes import TidegatePart
from tests.support.waiting import wait_until
from tidegate import Consumer, Login
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.access import set_password
from tidegate.kafka_admin.streams import create_stream
from tidegate_devtools.dev.data_dir import DataDir
from tidegate_devtools.dev.errors import OtherCoreError
from tidegate_devtools.dev.placement import join_external_core
from tidegate_devtools.dev.state import ExternalCore
from tidegate_devtools.local import topology
from tidegate_devtools.local.amqtt_broker import require_amqtt
from tidegate_devtools.local.core_access import CoreAccess
from tidegate_runtime.address import Address
from tidegate_wire.errors import ConfigError

pytestmark = pytest.mark.slow


def node(directory, *options):
    return TidegatePart(topology.core_node(1, "127.0.0.1:0", directory / "node", *options), directory)


def folder(path):
    path.mkdir()
    return path


def read(core, stream, login=None):
    async def consume():
        async with Consumer(stream, core=core, login=login, until_end=True) as consumer:
            return [event async for event in consumer]

    return asyncio.run(consume())


def ask(core, question, login=None):
    async def run():
        async with KafkaAdmin(core, login=login) as admin:
            return await question(admin)

    return asyncio.run(run())


def reported(core, login=None):
    """The edges and bridges whose last status report is not a tombstone."""
    streams = ("tidegate.edges", "tidegate.bridges")
    last = {event.device: event for stream in streams for event in read(core, stream, login)}
    assert last
    return [name for name, event in last.items() if not event.deleted]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """A node with a stream `events` in use. It has a second listener, with the superuser root and the user guest."""
    directory = tmp_path_factory.mktemp("cluster")
    with node(directory, "--listeners", "office=sasl_plaintext://127.0.0.1:0", "--superusers", "root") as part:
        facts = part.wait_ready()
        address = Address.parse(facts["listen"])
        create_topic(address, "events", 1, 1, 20)
        wait_until(lambda: not produce(address, "events", 0, key=b"k", value=b"real", timeout_s=20)[0], 20, "a record")
        for user in ("root", "guest"):
            ask(facts["listen"], lambda admin, user=user: set_password(admin, user, "s3cret"))
        yield facts["listen"], facts["listeners"]["office"]


def properties(path, address, user, password="s3cret"):
    login = f"security.protocol=SASL_PLAINTEXT\nsasl.username={user}\nsasl.password={password}\n"
    path.write_text(f"bootstrap.servers={address}\n{login}")
    return str(path)


def test_the_demo_makes_up_for_a_lossy_broker_on_a_tls_cluster_and_leaves_the_cluster_as_it_was(tmp_path):
    authority = Authority(tmp_path / "pki")
    identity = authority.identity("operator")
    login = Login(identity=identity)
    with node(tmp_path, *tls_options(authority.identity("node"))) as part:
        core = part.wait_ready()["listen"]
        ask(core, lambda admin: create_stream(admin, "events", partitions=1, replicas=1, settings={}), login)
        short = ("--seconds", "10", "--devices", "4", "--outage", "1", "--json")
        demo = Demo(folder(tmp_path / "tmp"), "--via-broker", "--core", core, *tls_options(identity), *short)
        code, stdout, stderr = demo.finish(110)
        assert code == 0, stdout + stderr
        counts = json.loads(stdout)
        assert counts["published"] == counts["acknowledged"] == counts["read"] == 10 * 4 * 20
        assert (counts["lost"], counts["duplicated"], counts["out_of_order"]) == (0, 0, 0)
        broker = counts["broker"]
        assert 0 < broker["lost_batches"] == broker["resent_batches"] <= broker["lost_events"], stderr
        assert "killing a leader is skipped" in stderr
        assert "losing the whole core is skipped" in stderr
        assert "core" not in counts
        demo.assert_nothing_left()

        streams = ask(core, KafkaAdmin.describe_cluster, login).topics
        assert [name for name in streams if "demo" in name or not name.startswith(("tidegate.", "__"))] == ["events"]
        assert read(core, "events", login) == []
        assert ask(core, KafkaAdmin.list_groups, login) == []
        assert reported(core, login) == []


@pytest.mark.long
def test_dev_logs_in_keeps_out_of_a_stream_in_use_and_survives_its_broker(cluster, tmp_path):
    core, office = cluster
    with Dev(tmp_path) as dev:
        login = properties(tmp_path / "my login.properties", office, "root")
        dev.start_and_wait("--client-properties", login, "--via-broker", "--devices", "4")
        status, output = dev.status(), dev.output()
        assert [part["name"] for part in status["parts"]] == ["bridge", "broker", "dev-edge", "dev-edge-2", "devices"]
        assert f"events go to its stream {status['stream']}, because the cluster already had a stream events" in output
        assert "s3cret" not in output + json.dumps(status)

        def first_line_of(command):
            environment = dev.environment | {"PYTHONUNBUFFERED": "1"}
            with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as process:
                line = process.stdout.readline()
                process.kill()
            return line

        (tail,) = (line for line in output.splitlines() if line.startswith("tidegate tail"))
        assert "sensors/" in first_line_of(["sh", "-c", f"exec {tail}"])
        program = output[output.index("import asyncio;") : output.index("\nthen break it")]
        assert "sensors/" in first_line_of([sys.executable, "-c", program])
        assert "sensors/" in first_line_of(["tidegate", "tail", status["stream"]]), "the context dev has the login"

        killed = dev.command("kill-broker")
        assert killed.returncode == 0, killed.stdout + killed.stderr
        assert f"that {status['edge']} acknowledged meanwhile were read once and in order" in killed.stdout
        refused = dev.command("kill-leader")
        assert (refused.returncode, "did not start the cluster" in refused.stderr) == (4, True)
        assert dev.interrupt() == 0

        without = dev.command()
        assert (without.returncode, f"was used with the cluster at {office}" in without.stderr) == (2, True)
    assert [event.payload for event in read(core, "events")] == [b"real"]
    assert {event.edge for event in read(core, status["stream"])} == {status["edge"], status["second_edge"]}
    assert reported(core) == []


async def test_a_data_directory_stays_with_its_core_until_it_is_reset(cluster, tmp_path):
    core, office = cluster
    data_dir = DataDir(tmp_path)
    first = await join_external_core(CoreAccess(core), data_dir, is_reset=False)
    data_dir.save_external_core(first)
    other_address = CoreAccess(office, {"client_properties": properties(tmp_path / "login", office, "root")})
    again = await join_external_core(other_address, data_dir, is_reset=False)
    assert (again.stream, again.tag, again.addresses) == (first.stream, first.tag, office)

    data_dir.save_external_core(ExternalCore(cluster_id="another", tag=first.tag, stream="events"))
    with pytest.raises(OtherCoreError, match="was used with the cluster another"):
        await join_external_core(CoreAccess(core), data_dir, is_reset=False)
    (tmp_path / "core-1").mkdir()
    with pytest.raises(OtherCoreError, match="core nodes of its own"):
        await join_external_core(CoreAccess(core), data_dir, is_reset=False)
    assert (await join_external_core(CoreAccess(core), data_dir, is_reset=True)).tag != first.tag


def test_a_cluster_that_can_not_be_used_is_reported_before_anything_is_started_or_deleted(cluster, tmp_path):
    _, office = cluster
    nowhere = f"127.0.0.1:{free_port()}"
    for number, (arguments, exit_code, words) in enumerate(
        [
            (["--core", nowhere], 3, nowhere),
            (["--client-properties", properties(tmp_path / "wrong", office, "root", "wrong")], 4, "password"),
            (["--client-properties", properties(tmp_path / "guest", office, "guest")], 4, "to create the stream"),
            (["--sasl-username", "root"], 2, "a login is given, but no cluster"),
            (["--apache-kafka", str(tmp_path)], 2, "is not a folder with Apache Kafka's jars"),
        ]
    ):
        code, stdout, stderr = Demo(folder(tmp_path / str(number)), *arguments).finish()
        assert (code, words in stderr, "starting" in stdout) == (exit_code, True, False), stdout + stderr
    with Dev(tmp_path) as dev:
        (folder(dev.data_dir) / "core.toml").touch()
        assert dev.command("--core", nowhere, "--reset", "--yes").returncode == 3
        assert (dev.data_dir / "core.toml").exists()


def test_an_environment_variable_does_not_send_simulated_events_to_a_cluster(cluster, tmp_path):
    variables = {"TIDEGATE_CLIENT_PROPERTIES": properties(tmp_path / "login", cluster[1], "root")}
    demo = Demo(folder(tmp_path / "tmp"), env=variables)
    demo.process.stdout.readline()
    second_line = demo.process.stdout.readline()
    demo.process.terminate()
    demo.finish()
    assert "starting three core nodes" in second_line


def test_a_missing_amqtt_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "amqtt", None)
    with pytest.raises(ConfigError, match=r"pip install 'tidegate\[amqtt\]'"):
        require_amqtt()


def test_a_missing_or_old_java_and_a_missing_maven_are_named(tmp_path):
    (tmp_path / "kafka_2.13-4.1.0.jar").touch()
    programs = folder(tmp_path / "bin")

    def error():
        code, _, stderr = Demo(tmp_path, "--apache-kafka", str(tmp_path), env={"PATH": str(programs)}).finish()
        assert code == 2
        return stderr

    assert "needs Java 17 or later, and there is no `java` in PATH" in error()
    (programs / "java").write_text("#!/bin/sh\necho 'openjdk version \"1.8.0_392\"' >&2\n")
    (programs / "java").chmod(0o755)
    assert "is Java 8" in error()
    make = [shutil.which("make"), "demo-kafka", f"KAFKA_JARS={tmp_path / 'jars'}"]
    result = subprocess.run(make, cwd=ROOT, env={"PATH": str(programs)}, capture_output=True, text=True, check=False)
    assert (result.returncode, "and Maven to download it" in result.stderr) == (2, True)


@pytest.mark.long
@pytest.mark.peer("java")
@pytest.mark.timeout(900)
def test_make_demo_kafka_survives_a_killed_leader_and_leaves_nothing_behind_also_after_ctrl_c(tmp_path):
    require_peer("java")
    jars = maven_jars(POM, "apache-kafka")
    make = ["make", "--dry-run", "--old-file", f"{sys.prefix}/installed", f"VENV={sys.prefix}", "demo-kafka"]
    recipe = subprocess.run(make, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    assert f"{sys.prefix}/bin/tidegate demo --apache-kafka {os.path.relpath(jars, ROOT)}" in recipe.splitlines()

    demo = Demo(tmp_path, "--apache-kafka", str(jars), "--devices", "10")
    code, stdout, stderr = demo.finish(400)
    assert code == 0, stdout + stderr
    assert "kafka-" in next(line for line in stdout.splitlines() if "which leads the stream, is killed" in line)
    assert "losing the whole core is skipped, because Apache Kafka" in stdout
    assert "Every acknowledged event was read exactly once, in order." in stdout
    demo.assert_nothing_left()

    demo = Demo(tmp_path, "--apache-kafka", str(jars))
    wait_until(lambda: any(tmp_path.glob("*/kafka-3.log")), 120, "the nodes are started")
    demo.process.send_signal(signal.SIGINT)
    assert demo.finish(40)[0] == 130
    demo.assert_nothing_left()
