"""Tests which settings leave a site when it joins, and which ones a replacement accepts."""

import socket
import tomllib

from tests.support.certificates import Authority
from tidegate_admin.install.installation import Installation
from tidegate_admin.install.join_settings import settings_to_send, with_inherited
from tidegate_admin.trust.ca.authority import read_authority
from tidegate_bridge.sites.join_settings import CORRECTION_S, join_to_write
from tidegate_edge.settings import EdgeSettings
from tidegate_runtime.enrolment.signing import Statement
from tidegate_runtime.enrolment.site_list import SiteList, SiteRecord

OWN = 'id = "mill"\nuplink = "mqtt://127.0.0.1:1"\ndata_dir = "/data"\nlisten = "127.0.0.1:0"\n'


def test_secrets_and_long_values_stay_at_the_site():
    text = f'{OWN}proxy = "http://mill:secret@127.0.0.1:2"\nlocal = ["{"a" * 2_000}"]\n'
    assert settings_to_send(text, {}, {}) == {"listen": "127.0.0.1:0", "proxy": None, "local": None}


def test_a_replacement_takes_no_address_file_or_access_rule_and_nothing_that_fails(tmp_path):
    notices = []
    offered = {"uplink": "mqtt://127.0.0.1:2", "proxy": "http://127.0.0.1:2", "data_dir": "/etc", "unknown": 1}
    offered |= {"allow_anonymous": True, "keepalive_s": "never", "local": [None], "metered": True}
    with socket.create_server(("127.0.0.1", 0)) as taken:
        offered["listen_ws"] = f"127.0.0.1:{taken.getsockname()[1]}"
        text = with_inherited(Installation("edge", EdgeSettings, tmp_path), OWN, offered, {}, notices.append)
    assert tomllib.loads(text) == tomllib.loads(OWN) | {"metered": True}
    assert sum("does not work here" in one.text for one in notices) == 3


def test_only_the_joining_machine_corrects_its_settings_and_only_at_first(tmp_path):
    token, signer = (
        Statement(kind="join", name="mill", nonce="n", expires_s=9),
        read_authority(Authority(tmp_path).directory),
    )
    listed, join = SiteList(), SiteRecord(token, signer.state(token), "key")
    listed.add(join_to_write(listed, join, {"metered": True}, 100))
    assert join_to_write(listed, join._replace(key="other"), {}, 101) is None
    listed.replace_signature(join_to_write(listed, join, {"metered": False}, 99 + CORRECTION_S))
    assert listed.joins["mill", 0].settings == {"metered": False}
    assert join_to_write(listed, join, {}, 100 + CORRECTION_S) is None
