"""The site list, its file and its stream; and the certificates that the CA issues."""

import ipaddress
import random
import shlex
import ssl
import stat
from contextlib import suppress

import pytest
from cryptography import x509

from tests.runtime.model_stream import ModelStream
from tests.support.certificates import Authority
from tidegate_admin.fleet.sites.registry import SiteRegistry
from tidegate_admin.trust.ca.authority import read_authority
from tidegate_runtime.enrolment.register import Register
from tidegate_runtime.enrolment.signing import Signer, Statement, new_key, pem, read_pem
from tidegate_runtime.enrolment.site_list import SiteRecord, StoredSiteList, read_revocations
from tidegate_runtime.tls.certificates import Revocations
from tidegate_wire.errors import ConfigError


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path / "pki")


def revocation(authority, name):
    statement = Statement(kind="revoke", name=name, starts_s=100, expires_s=1)
    return SiteRecord(statement, read_authority(authority.directory).state(statement))


def stream_of(authority, names):
    stream = ModelStream(random.Random(1))
    for name in names:
        stream.append(revocation(authority, name).encode().encode())
    return stream


def test_the_file_is_private_and_a_torn_line_costs_only_itself(authority, tmp_path):
    file = tmp_path / "list.jsonl"
    for name in ("first", "torn", "last"):
        stored = StoredSiteList(file)
        stored.add(revocation(authority, name))
        stored.save()
        if name == "torn":
            file.write_bytes(file.read_bytes()[:-9])
    stored = StoredSiteList(file)
    assert (set(stored.revoked.until_s), stored.damaged_lines) == ({"first", "last"}, 1)
    assert stat.S_IMODE(file.stat().st_mode) == 0o600


@pytest.mark.parametrize("seed", range(5))
async def test_the_reader_skips_what_it_cannot_read_and_takes_the_next_revocation(authority, tmp_path, seed):
    chance, revoked = random.Random(seed), Revocations()
    good, foreign = (revocation(one, name) for one, name in ((authority, "a"), (Authority(tmp_path / "other"), "b")))
    values = [None, b"[" * 9_000, b"x" * 99_999, b"[]", b'{"statement": 7}', foreign.encode().encode()]
    values += [chance.randbytes(chance.randrange(200)) for _ in range(20)]
    chance.shuffle(values)
    stream = ModelStream(chance)
    for value in [*values, b"damaged", good.encode().encode()]:
        stream.append(value, is_damaged=value == b"damaged")
    register = Register(authority.certificate, revoked)
    await register.read_to_end(stream)
    assert (set(revoked.until_s), register.unreadable) == ({"a"}, 1)


async def test_the_reader_notices_a_stream_that_was_replaced_and_has_grown(authority):
    revoked = Revocations()
    register = Register(authority.certificate, revoked)
    for names in ("ab", "acd"):
        await register.read_to_end(stream_of(authority, names))
    assert (set(register.listed.revoked.until_s), set(revoked.until_s)) == (set("acd"), set("abcd"))


async def test_revocations_that_have_expired_are_no_longer_listed_but_still_apply(authority):
    revoked, stream = Revocations(), stream_of(authority, "ab")
    register = Register(authority.certificate, revoked)
    await register.read_to_end(stream)
    stream.expire(0, 2)
    await register.read_to_end(stream)
    assert (set(register.listed.revoked.until_s), set(revoked.until_s)) == (set(), set("ab"))


async def test_no_revocation_is_skipped_while_the_ca_file_is_unreadable(authority, tmp_path):
    revoked, stream, file = Revocations(), stream_of(authority, "a"), tmp_path / "late.pem"
    register = Register(file, revoked)
    with pytest.raises(ConfigError):
        await register.read_to_end(stream)
    file.write_bytes(authority.certificate.read_bytes())
    await register.read_to_end(stream)
    assert set(revoked.until_s) == {"a"}


def test_a_certificate_for_an_address_has_it_as_a_dns_name_too(authority):
    (certificate,) = read_pem(authority.identity("edge", hosts=("10.0.0.7",)).certificate)
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert list(names) == [x509.IPAddress(ipaddress.ip_address("10.0.0.7")), x509.DNSName("10.0.0.7")]


def test_certificates_pass_the_strict_checks_that_python_3_13_turns_on(authority, tmp_path):
    site_file = SiteRegistry(authority.directory).open(join="bridge:8884", uplink="mqtts://bridge:8883")
    sites = Signer.read(site_file, site_file)
    for signer in (read_authority(authority.directory), sites, sites.for_devices()):
        key, file, own = new_key(), tmp_path / "own.pem", signer.certificate
        times = {"starts": own.not_valid_before_utc, "ends": own.not_valid_after_utc}
        file.write_bytes(pem(signer.certify("a", key.public_key(), hosts=["127.0.0.1"], **times)) + pem(key))
        there, back, ends = ssl.MemoryBIO(), ssl.MemoryBIO(), []
        for protocol in (ssl.PROTOCOL_TLS_CLIENT, ssl.PROTOCOL_TLS_SERVER):
            context, is_server = ssl.SSLContext(protocol), protocol == ssl.PROTOCOL_TLS_SERVER
            context.verify_mode, context.verify_flags = ssl.CERT_REQUIRED, ssl.VERIFY_X509_STRICT
            context.load_verify_locations(cadata=pem(own).decode())
            context.load_cert_chain(file)
            ends.append(context.wrap_bio(there, back, is_server, None if is_server else "127.0.0.1"))
            there, back = back, there
        for end in ends * 3:
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
        assert all(end.getpeercert() for end in ends)


def test_an_address_cannot_add_a_command_to_the_line_for_a_device(authority):
    registry = SiteRegistry(authority.directory)
    with pytest.raises(ConfigError):
        registry.open(join="bridge;date:8884", uplink="mqtts://bridge:8883")
    registry.open(join="[::1]:8884", uplink="mqtts://bridge:8883")
    registry.token("a", hosts=[], hours=1)
    assert shlex.quote("https://[::1]:8884/.well-known/est/simpleenroll") in registry.device_line("a/b", hours=1)


def test_revocations_are_read_without_decoding_the_joins(tmp_path, monkeypatch):
    signer, stored = read_authority(Authority(tmp_path / "pki").directory), StoredSiteList(tmp_path / "list")
    for kind, name in (("join", "a"), ("enrol", "a/b"), ("reusable", ""), ("revoke", "a"), ("remove", "c")):
        statement = Statement(kind=kind, name=name, starts_s=5, expires_s=9)
        stored.add(SiteRecord(statement, signer.state(statement)))
    stored.save()
    decoded, decode = [], SiteRecord.decode
    monkeypatch.setattr(SiteRecord, "decode", lambda *arguments: decoded.append(1) or decode(*arguments))
    assert read_revocations(stored.path).until_s == stored.revoked.until_s == {"a": 5, "c": 5, "c/": 5}
    assert len(decoded) == 2
