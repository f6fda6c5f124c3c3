"""A secured gateway with the sites of two customers, on the built-in core and on Apache Kafka."""

from contextlib import ExitStack

import pytest
from paho.mqtt import publish

from tests.support.apache_kafka import ApacheKafka
from tests.support.ports import free_port
from tests.support.server import PATIENCE_S, Machine
from tests.support.waiting import wait_until
from tidegate import Login

KAFKA = {
    "sasl.enabled.mechanisms": "SCRAM-SHA-512",
    "listener.name.sasl_plaintext.scram-sha-512.sasl.jaas.config": (
        "org.apache.kafka.common.security.scram.ScramLoginModule required;"
    ),
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT",
    "broker.session.timeout.ms": 60_000,
    "super.users": "User:ANONYMOUS;User:gateway",
}


@pytest.fixture(scope="module", params=["built-in", pytest.param("kafka", marks=pytest.mark.peer("java"))])
def server(request, tmp_path_factory):
    """A server whose `sites` are acme-1 and globex-1, each with a stream of its own and the account `probe`."""
    directory = tmp_path_factory.mktemp("gateway")
    with ExitStack() as stack:
        server, options = stack.enter_context(Machine(directory / "server")), []
        if request.param == "kafka":
            port = free_port()
            kafka = stack.enter_context(ApacheKafka(directory, listeners={"SASL_PLAINTEXT": port}, properties=KAFKA))
            (server.home / "password").write_text("wet")
            server.must("user", "add", "gateway", "--password-file", "password", "--core", kafka.address)
            (server.home / "kafka.properties").write_text(
                f"bootstrap.servers=127.0.0.1:{port}\nsecurity.protocol=SASL_PLAINTEXT\n"
                "sasl.username=gateway\nsasl.password=wet\n"
            )
            options = ["--client-properties", "kafka.properties"]
        server.must(*server.server_install(*options, core=not options))
        server.sites, server.passwords, server.stack = {}, {}, stack
        for name in ("acme-1", "globex-1"):
            add_site(server, name)
        yield server


def add_site(server, name):
    site = server.sites[name] = server.stack.enter_context(Machine(server.root.parent / name))
    token = server.token(name)
    server.passwords[name] = server.must("device", "add", f"{name}/probe").stdout.strip()
    site.must(*site.edge_join(token), f"--set=default_stream={name.partition('-')[0]}.events")
    wait_until(lambda: site.admits("probe", server.passwords[name]), PATIENCE_S, "the site has the account")


def send(server, site, topic):
    login = {"username": "probe", "password": server.passwords[site]}
    port = server.sites[site].ports["devices"]
    publish.single(topic, '{"c": 100}', 1, hostname="127.0.0.1", port=port, client_id="probe", auth=login)


def login_of(server, name):
    return Login.from_properties(server.home / f"{name}.properties")
