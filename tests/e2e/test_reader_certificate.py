"""A reader of a cluster without passwords gets a certificate, which opens only its streams."""

import json

import pytest

from tests.cli.commands.tidegate import in_process
from tests.support.certificates import Authority, tls_options
from tests.support.gateway import Gateway
from tidegate_runtime.tls.identity import ListenerContext, read_certificate

pytestmark = pytest.mark.slow


def test_it_shows_no_other_customers_sensor_and_is_not_valid_at_an_edge(tmp_path):
    authority, file = Authority(tmp_path / "pki"), tmp_path / "acme.properties"
    with Gateway(tmp_path, options={"core": tls_options(authority.identity("core-1", role="node"))}) as gateway:
        gateway.admin = authority.identity("admin", role="admin")
        gateway.start("core")
        gateway.must("mapping", "name", "vaccine fridge", "--site=globex-berlin", "--topic=lab/fridge/3")
        gateway.must("mapping", "set", "#", "--merge", "--no-per-client")
        gateway.must("reader", "add", "acme", "--stream=acme.*", "--dir", authority.directory, "--output", file)
        listed = in_process("mapping", "list", "--json", "--client-properties", str(file))
        assert json.loads(listed.stdout)["mappings"] == [{"topic": "#", "per_client": False}]
    edge = authority.identity("globex-berlin", role="edge")
    listener = ListenerContext.of(edge.certificate, edge.key, [authority.directory / "authority.crt"])
    assert "not valid at an edge" in listener.objection(read_certificate(authority.directory / "acme.crt"))
