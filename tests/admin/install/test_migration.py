"""Tests what an upgrade changes by itself, and what it leaves to the operator."""

import pytest

from tests.support.commits import V0_3_0, every_release
from tidegate_admin.cluster.access import Rules
from tidegate_admin.install.installation import shipped
from tidegate_admin.install.server.migration import migrate_gateway, missing_denies
from tidegate_admin.trust.readers.exclusions import exclusions
from tidegate_admin.trust.readers.rights import reader_acls
from tidegate_wire.kafka.acls import Permission, ResourceType

CURRENT = (shipped("prometheus") / "alerts.yml").read_text()
BRIDGE = Rules("bridge", host="10.0.0.2").acls("b")
OLD_BRIDGE = [acl for acl in BRIDGE if acl.permission is Permission.ALLOW]


@pytest.fixture
def rules(tmp_path):
    (tmp_path / "etc/prometheus").mkdir(parents=True)
    return tmp_path / "etc/prometheus/alerts.yml"


def rules_of(release):
    return (release.tree() / "docs/prometheus/alerts.yml").read_text()


@pytest.mark.slow
@every_release(is_cheap=True)
def test_a_releases_alert_rules_are_replaced(tmp_path, rules, release):
    rules.write_text(rules_of(release))
    assert "warning" not in dict(migrate_gateway(tmp_path))
    assert rules.read_text() == CURRENT
    assert migrate_gateway(tmp_path) == []


@pytest.mark.slow
def test_edited_and_foreign_rules_stay_and_only_outdated_ones_get_a_warning(tmp_path, rules):
    for text, kinds in ((rules_of(V0_3_0), ["warning"]), (CURRENT, []), ("groups: []\n", [])):
        rules.write_text(edited := text.replace("1800", "600"))
        assert [notice.kind for notice in migrate_gateway(tmp_path)] == kinds
        assert rules.read_text() == edited


def test_a_damaged_file_of_contexts_gives_a_warning_with_the_commands(tmp_path):
    (tmp_path / "etc/tidegate").mkdir(parents=True)
    (tmp_path / "etc/tidegate/contexts.toml").write_text("[")
    assert "reader repair" in dict(migrate_gateway(tmp_path))["warning"]


def test_a_bridge_gets_the_denies_of_its_role_unless_its_login_has_another_use():
    assert {*OLD_BRIDGE, *missing_denies(OLD_BRIDGE, [])} == set(BRIDGE)
    released = [acl for acl in OLD_BRIDGE if acl.resource is not ResourceType.GROUP]
    assert missing_denies(released, []) == missing_denies(OLD_BRIDGE, [])
    desired = {"tidegate.desired", "tidegate.desired.accounts"}
    assert {acl.name for acl in missing_denies(OLD_BRIDGE, ["tidegate.alarms"])} == {*desired, "tidegate.erasures"}
    assert not missing_denies([*OLD_BRIDGE, *Rules("fleet", host="10.0.0.2").acls("b")], ["tidegate.alarms"])
    assert not missing_denies(Rules(allow=["write"], streams=["*"]).acls("producer"), [])
    for other in (Rules("alarms"), Rules(allow=["alter"], cluster=True)):
        assert not missing_denies([*OLD_BRIDGE, *other.acls("b")], [])


def test_a_reader_loses_only_new_streams_that_it_cannot_have_used():
    allows = reader_acls("r", ["*", "tidegate.sites", "tidegate.arrivals"], [], completeness=False)
    lacking = ("tidegate.streams", "tidegate.alarms")
    acls = [*allows, *(acl for acl in exclusions(allows) if acl.name not in lacking)]
    assert {acl.name for acl in missing_denies(acls, [])} == {"tidegate.streams", "tidegate.alarms"}
    assert {acl.name for acl in missing_denies(acls, ["tidegate.alarms"])} == {"tidegate.streams"}
    assert not missing_denies(allows, [])
