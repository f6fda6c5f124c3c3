"""Tests which certificates of a server an edge accepts, if its clock says that they start in the future."""

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from tests.support.certificates import Authority
from tidegate_admin.trust.ca.authority import make_authority
from tidegate_runtime.tls.identity import TlsCertificate, tls_failure


def in_memory(client, server, host):
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    for end in [client.wrap_bio(back, there, server_hostname=host), server.wrap_bio(there, back, True)] * 3:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()


def on_sockets(client, server, host):
    near, far = socket.socketpair()
    with far, ThreadPoolExecutor() as pool, near:
        served = pool.submit(lambda: server.wrap_socket(far, server_side=True).close())
        with client.wrap_socket(near, server_hostname=host):
            served.result()


@pytest.fixture(params=[in_memory, on_sockets])
def objection(request):
    def shake_hands(client, server, host="localhost"):
        try:
            request.param(
                client.client_context(), TlsCertificate(server.certificate, server.key).server_context(), host
            )
        except ssl.SSLCertVerificationError as error:
            return tls_failure(error)
        return None

    return shake_hands


def test_an_edge_ignores_only_the_start_time(tmp_path, objection):
    authority = Authority(tmp_path / "pki")
    edge, early = authority.identity("plant", role="edge"), authority.identity("early", age_days=-200)
    assert objection(edge, early) is None
    assert objection(edge, authority.identity("late", age_days=31)).endswith("certificate has expired")
    assert "mismatch" in objection(edge, early, "other.example")
    assert "not signed by a CA" in objection(edge, Authority(tmp_path / "other").identity("early", age_days=-200))


def test_other_clients_and_other_cas_keep_the_check(tmp_path, objection):
    authority = Authority(tmp_path / "pki")
    early = authority.identity("early", age_days=-200)
    assert "not yet valid" in objection(authority.identity("anna", role="admin"), early)
    edge = authority.identity("plant", role="edge")
    with edge.authorities.open("ab") as file:
        file.write(make_authority(tmp_path / "company", name="Example Corp").read_bytes())
    assert "not yet valid" in objection(edge, early)
