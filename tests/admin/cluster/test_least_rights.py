"""The rights that `tidegate acl plan` prints, and those of a bridge's login."""

import shlex

import pytest

from tests.cli.commands.tidegate import in_process
from tidegate_admin.cluster.access import Rules
from tidegate_admin.cluster.least_rights import Tenant, rules_of
from tidegate_core.front.access.rights import _bridges_may
from tidegate_wire.internal_streams import INTERNAL_STREAMS
from tidegate_wire.kafka.acls import OPERATIONS, AclBook, Operation, ResourceType


def words_of(*options):
    done = in_process("acl", "plan", *options)
    assert done.exit_code == 0, done.output
    return [word for line in done.stdout.splitlines() for word in shlex.split(line, comments=True)]


def test_only_the_gateways_names_are_granted():
    words = words_of("--stream=events", "--stream=plant-*", "--group=dashboards")
    names = {word.partition("=")[2] for word in words if word.startswith(("--topic=", "--group="))}
    assert {name for name in names if not name.startswith(("tidegate.", "tidegate-"))} == {
        "events",
        "plant-",
        "dashboards",
    }


def test_a_user_stays_one_word_and_create_can_be_left_out():
    words = words_of("bridge=CN=gw,O=Acme Ltd; $(id)", "--stream=events", "--no-create")
    assert "--allow-principal=User:CN=gw,O=Acme Ltd; $(id)" in words
    assert "--operation=Create" not in words


@pytest.mark.parametrize(
    "option", ["--stream=*", "--stream=t*", "--stream=_*", "--stream=tidegate.sites", "--group=*", "bridge=*", "edge"]
)
def test_what_would_grant_too_much_is_refused(option):
    done = in_process("acl", "plan", "--stream=events", option)
    assert (done.exit_code, done.stdout) == (2, "")


def test_on_internal_streams_the_printed_rights_are_within_a_bridge_certificates():
    """Apache Kafka also needs Delete, and the sinks' groups, because there the bridges enforce the retention."""
    beyond = {
        (word, name)
        for words, kind, name in rules_of("bridge", Tenant([]))
        for word in words.split(",")
        if not _bridges_may(Operation[word.upper().replace("-", "_")], ResourceType[kind.upper()], name)
    }
    assert beyond == {("delete", "tidegate.losses"), ("describe", "tidegate-sink-*")}


@pytest.mark.parametrize("stream", [*INTERNAL_STREAMS, "events"])
def test_the_role_allows_a_password_no_more_than_a_certificate_has(stream):
    book, topic = AclBook(), ResourceType.TOPIC
    for acl in Rules("bridge").acls("b"):
        book.add(acl)
    allowed = [one for one in OPERATIONS[topic] if book.allows("User:b", "10.0.0.1", one, topic, stream)]
    assert allowed
    assert [one for one in allowed if not _bridges_may(one, topic, stream)] == []
