"""Tests `tidegate pki` as a process, and checks its certificates with openssl."""

import json
import subprocess
import tomllib
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tests.cli.commands.tidegate import tidegate
from tests.support.peers import require_peer
from tidegate_admin.install.installation import Installation
from tidegate_admin.trust.ca.authority import issue, read_certificates
from tidegate_core.settings import CoreSettings
from tidegate_runtime.enrolment.renewal import successors_in
from tidegate_runtime.tls.identity import TlsIdentity

USAGE = 2


@pytest.fixture
def pki(tmp_path: Path) -> Path:
    directory = tmp_path / "pki"
    result = tidegate("pki", "init", str(directory))
    assert result.returncode == 0, result.stderr
    assert result.stderr.startswith(f"copy {directory}/authority.crt to every machine")
    return directory


@pytest.mark.peer("openssl")
def test_openssl_accepts_what_is_issued_for_both_ends_of_a_connection(pki: Path) -> None:
    openssl = require_peer("openssl")
    hosts = ["--host", "core-1.example", "--host", "10.0.0.1", "--host", "fd00::1"]
    assert tidegate("pki", "issue", "core-1", "--dir", str(pki), *hosts).returncode == 0
    for purpose in ("sslserver", "sslclient"):
        for named in (["-verify_hostname", "core-1.example"], ["-verify_ip", "10.0.0.1"], ["-verify_ip", "fd00::1"]):
            subprocess.run(
                [
                    *(openssl, "verify", "-x509_strict", "-purpose", purpose, *named),
                    *("-CAfile", str(pki / "authority.crt"), str(pki / "core-1.crt")),
                ],
                check=True,
                capture_output=True,
            )


@pytest.mark.slow
def test_it_prints_the_settings_that_use_what_it_issued(pki: Path) -> None:
    issued = tidegate("pki", "issue", "plant-7", "--dir", pki.name, cwd=pki.parent)
    settings = tomllib.loads(issued.stdout)
    identity = TlsIdentity(*(Path(settings[f"tls_{name}"]) for name in ("certificate", "key", "authorities")))
    identity.client_context()
    assert identity.certificate == pki / "plant-7.crt"
    assert "plant-7 has full access to the core" in issued.stderr
    issue(pki, "core-1", hosts=["10.0.0.1"], days=365, role="node")
    assert tidegate("pki", "issue", "plant-8", "--dir", str(pki)).stderr == ""


def test_keys_are_for_their_owner_alone(pki: Path) -> None:
    tidegate("pki", "issue", "plant-7", "--dir", str(pki))
    assert {file.name: file.stat().st_mode & 0o777 for file in pki.iterdir()} == {
        "authority.crt": 0o644,
        "authority.key": 0o600,
        "plant-7.crt": 0o644,
        "plant-7.key": 0o600,
    }


@pytest.mark.slow
def test_nothing_is_written_over_unless_it_is_renewed(pki: Path) -> None:
    issue = ["pki", "issue", "core-1", "--dir", str(pki)]
    assert tidegate(*issue, "--renew").returncode == USAGE  # there is nothing yet
    assert tidegate(*issue, "--host", "10.0.0.1", "--expires", "10d").returncode == 0
    before = {file: file.read_bytes() for file in pki.iterdir()}
    for command in (issue, ["pki", "init", str(pki)]):
        again = tidegate(*command)
        assert again.returncode == USAGE
        assert "already exists, and was not overwritten" in again.stderr
    assert {file: file.read_bytes() for file in pki.iterdir()} == before

    assert tidegate(*issue, "--renew").returncode == 0
    (renewed,) = read_certificates(pki / "core-1.crt")
    assert renewed.hosts == ("10.0.0.1",)
    assert renewed.ends > datetime.now(UTC) + timedelta(days=360)
    TlsIdentity(pki / "core-1.crt", pki / "core-1.key", pki / "authority.crt").server_context()


@pytest.mark.slow
def test_it_shows_whose_a_certificate_is_by_whom_and_until_when(pki: Path) -> None:
    tidegate("pki", "issue", "core-1", "--dir", str(pki), "--host", "10.0.0.1", "--expires", "10d")
    shown = tidegate("pki", "show", str(pki / "core-1.crt"))
    name, hosts, issuer, valid = shown.stdout.splitlines()
    assert (name, hosts, issuer) == ("name    core-1", "hosts   10.0.0.1", "issuer  Tidegate authority")
    assert valid.endswith("UTC, 9 days left")
    facts = json.loads(tidegate("pki", "show", str(pki / "authority.crt"), "--json").stdout)
    assert facts["is_authority"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["issue", "plant-7", "--dir", "nowhere"], "there is no CA in nowhere"),
        (["issue", "plant 7", "--dir", "pki"], "'plant 7' can't be in a certificate"),
        (["issue", "authority", "--dir", "pki"], "'authority' can't be in a certificate"),
        (["issue", "core-1", "--dir", "pki", "--host", "dü.example"], "'dü.example' is not a host"),
        (["issue", "plant-7", "--dir", "pki", "--role", "site"], "'site' is not one of node, bridge, admin"),
        (["issue", "core-1", "--dir", "pki", "--role", "node"], "give --host"),
        (["show", "pki/authority.key"], "pki/authority.key holds no certificate in PEM"),
        (["show", "pki/none.crt"], "pki/none.crt can't be read: No such file"),
    ],
)
def test_what_can_not_be_done_is_said(pki: Path, arguments: list[str], message: str) -> None:
    result = tidegate("pki", *arguments, cwd=pki.parent)
    assert result.returncode == USAGE
    assert message in result.stderr


def test_a_role_outlasts_a_renewal_and_a_service_gets_its_certificate_where_it_may_write(pki, tmp_path):
    issue(pki, "core-1", hosts=["127.0.0.1"], days=365, role="node")
    made = issue(pki, "core-1", days=365, renew=True)
    assert [facts.role for facts in read_certificates(made.certificate)] == ["node"]
    assert len(successors_in(made.certificate)) == 27  # three a year, for the authority's other nine

    installation = Installation("core", CoreSettings, tmp_path)
    files = {"tls_certificate": made.certificate, "tls_key": made.key, "tls_authorities": pki / "authority.crt"}
    installation.install(installation.settings_with({name: str(file) for name, file in files.items()}, {}))
    kept = installation.settings().tls_certificate
    assert (kept.parent, kept.read_bytes()) == (tmp_path / "var/lib/tidegate/core-tls", made.certificate.read_bytes())
    renewed = kept.read_text() + "renewed\n"  # still the key's certificate, or install would replace it
    kept.write_text(renewed)
    installation.install(installation.settings_with({}, {}))
    assert kept.read_text() == renewed
    assert "StateDirectory=tidegate/core-tls\n" in installation.unit.read_text()
    assert "LoadCredential=tls_certificate" not in installation.unit.read_text()
