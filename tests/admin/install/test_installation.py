"""`install` writes settings and a unit with which the service starts, or it writes nothing."""

import re
import shutil
import subprocess
import tomllib

import pytest

from tests.support.certificates import Authority
from tests.support.peers import require_peer
from tidegate_admin.install.installation import Installation
from tidegate_admin.observe.doctor.start import judge_config_mode, judge_service
from tidegate_admin.trust.ca.authority import issue
from tidegate_bridge.settings import BridgeSettings
from tidegate_core.settings import CoreSettings
from tidegate_edge.settings import EdgeSettings
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.tls.identity import read_certificate
from tidegate_wire.errors import ConfigError


def install(installation, **values):
    installation.install(installation.settings_with({name: str(value) for name, value in values.items()}, {}))


def tls_settings(identity):
    return {"tls_certificate": identity.certificate, "tls_key": identity.key, "tls_authorities": identity.authorities}


def test_a_key_of_another_certificate_is_refused_and_nothing_is_written(tmp_path):
    authority, core = Authority(tmp_path / "pki"), Installation("core", CoreSettings, tmp_path / "root")
    settings = tls_settings(authority.identity("core-1")) | {"tls_key": authority.identity("core-2").key}
    with pytest.raises(ConfigError, match="nothing was installed"):
        install(core, **settings)
    assert not core.root.exists()


def test_a_renewed_pair_replaces_the_services_copy_of_the_certificate(tmp_path):
    authority, core = Authority(tmp_path / "pki"), Installation("core", CoreSettings, tmp_path / "root")
    first = issue(authority.directory, "core-1", hosts=["127.0.0.1"], days=30, role="node")
    install(core, tls_certificate=first.certificate, tls_key=first.key, tls_authorities=authority.certificate)
    assert core.settings().tls_certificate == core.renewed
    old = read_certificate(core.renewed).serial
    second = issue(authority.directory, "core-1", hosts=["127.0.0.1"], days=30, role="node", renew=True)

    elsewhere = second.certificate.rename(tmp_path / "elsewhere.crt")
    with pytest.raises(ConfigError) as caught:
        install(core)
    assert "--set tls_certificate=FILE" in caught.value.hint
    elsewhere.rename(second.certificate)
    install(core)
    assert old != read_certificate(core.renewed).serial == read_certificate(second.certificate).serial


@pytest.mark.parametrize("properties_mode", [0o600, 0o644])
def test_the_service_finds_every_file_that_its_client_properties_refer_to(tmp_path, properties_mode):
    folder, bridge = tmp_path / "kafka", Installation("bridge", BridgeSettings, tmp_path / "root")
    identity = Authority(folder / "tls").identity("bridge")
    (folder / "secrets").write_text("password=wet")
    (folder / "client.properties").write_text(
        "bootstrap.servers=a:1\nsecurity.protocol=SASL_SSL\nsasl.username=anna\nsasl.password=${file:secrets:password}\n"
        f"ssl.ca.location=tls/authority.crt\nssl.certificate.location=tls/bridge.crt\nssl.key.location={identity.key}\n"
    )
    (folder / "client.properties").chmod(properties_mode)
    install(bridge, listen="127.0.0.1:1", client_properties=folder / "client.properties")
    (credentials := tmp_path / "credentials").mkdir()
    for name, path in re.findall(r"(?m)^LoadCredential=(\w+):(.*)", bridge.unit.read_text()):
        shutil.copy(path, credentials / name)
    shutil.rmtree(folder)
    login = Login.from_properties(credentials / "client_properties")
    assert (login.secret(), "PRIVATE KEY" in login.shown.key()) == ("wet", True)


def test_a_relative_path_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="acl_file is the relative path acl"):
        install(Installation("edge", EdgeSettings, tmp_path), id="a", uplink="mqtt://b", acl_file="acl")


@pytest.mark.peer("systemd-analyze")
def test_a_path_stays_one_literal_argument_in_the_unit(tmp_path):
    edge = Installation("edge", EdgeSettings, tmp_path / '50%h "$HOME" \\n')
    install(edge, id="a", uplink="mqtt://b")
    assert rf'--config "{tmp_path}/50%%h \"$$HOME\" \\n/etc/tidegate/edge.toml"' in edge.unit.read_text()
    verify = [require_peer("systemd-analyze"), "verify", "--man=no", shutil.copy(edge.unit, tmp_path)]
    assert subprocess.run(verify, capture_output=True, check=True).stderr == b""
    assert [finding.check for finding in judge_service("edge", edge.config, {})] == ["service"]
    with pytest.raises(ConfigError, match="can't be written in a systemd unit"):
        install(Installation("edge", EdgeSettings, tmp_path / "a\nUser=root"), id="a", uplink="mqtt://b")


def test_settings_become_private_when_they_get_a_password(tmp_path):
    edge = Installation("edge", EdgeSettings, tmp_path)
    install(edge, id="a", uplink="mqtt://b")
    assert (edge.config.stat().st_mode & 0o004, judge_config_mode("edge", edge.config)) == (0o004, [])
    install(edge, uplink="mqtt://a:wet@b")
    assert (edge.config.stat().st_mode & 0o777, judge_config_mode("edge", edge.config)) == (0o600, [])
    assert f"LoadCredential=settings:{edge.config}\n" in edge.unit.read_text()
    edge.config.chmod(0o644)
    assert "may read the password" in judge_config_mode("edge", edge.config)[0].found


def test_a_new_value_keeps_the_operators_comments(tmp_path):
    edge = Installation("edge", EdgeSettings, tmp_path)
    install(edge, id="a", uplink="mqtt://b")
    commented = edge.config.read_text().replace(
        'uplink = "mqtt://b"', '# See the contract.\nuplink = "mqtt://b"  # LTE'
    )
    edge.config.write_text(commented)
    install(edge, uplink="mqtt://c")
    assert '# See the contract.\nuplink = "mqtt://c"  # LTE' in edge.config.read_text()
    assert edge.config.read_text() == commented.replace("mqtt://b", "mqtt://c")


def test_an_empty_value_removes_a_setting(tmp_path):
    edge = Installation("edge", EdgeSettings, tmp_path)
    install(edge, id="a", uplink="mqtt://b", metrics_listen="127.0.0.1:1", linger_ms="7", local="x/#")
    edge.config.write_text(f"misspelled = 1\n{edge.config.read_text()}")
    install(edge, metrics_listen="", linger_ms="", local="", misspelled="")
    assert tomllib.loads(edge.config.read_text()).keys() == {"id", "uplink", "data_dir"}
    for name in ("uplink", "lisen"):
        with pytest.raises(ConfigError, match=name):
            install(edge, **{name: ""})


def test_a_unit_also_waits_for_a_data_directory_elsewhere(tmp_path):
    install(core := Installation("core", CoreSettings, tmp_path), data_dir="/srv/big disk/core")
    waited_for = re.findall(r"(?m)^RequiresMountsFor=(.*)", core.unit.read_text().partition("[Service]")[0])
    assert waited_for == ["/var/lib/private/tidegate/core", '"/srv/big disk/core"']
