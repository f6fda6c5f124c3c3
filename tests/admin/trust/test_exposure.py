"""Which logins see too much, and that no right of a monitor or an alarm service reaches a secret."""

import pytest

from tidegate_admin.cluster.access import Rules
from tidegate_admin.cluster.least_rights import Tenant, rules_of
from tidegate_admin.install.server.migration import missing_denies
from tidegate_admin.trust.readers.exclusions import exclusions
from tidegate_admin.trust.readers.exposure import exposures, without_secrets
from tidegate_admin.trust.readers.mapping_rights import missing_acls, needed_copies, readers_of_events
from tidegate_admin.trust.readers.rights import reader_acls
from tidegate_wire.kafka.acls import AclBook, Operation, ResourceType

SECRET = [f"tidegate.{name}" for name in ("commands", "commands.ops", "outcomes", "desired", "desired.accounts")]
SECRET += ["tidegate.convergence"]
NEEDED = ["tidegate.edges", "tidegate.fleet.sites"]
STREAMS = ["acme.events", "globex.events", "tidegate.edges"]


def reads(*streams, name="a", rule="allow"):
    return Rules(streams=streams, **{rule: ["read"]}).acls(name)


def reader(*streams, completeness=False, all_sites=False):
    return reader_acls("a", streams, [], completeness=completeness, all_sites=all_sites)


def planned(component):
    return [
        acl
        for words, kind, name in rules_of(component, Tenant(["events"]))
        for acl in Rules(
            allow=[words], **{"topic": {"streams": [name]}, "group": {"groups": [name]}}.get(kind, {"cluster": True})
        ).acls("a")
    ]


def readable(acls, streams):
    book = AclBook()
    for acl in acls:
        book.add(acl)
    return [one for one in streams if book.allows("User:a", "10.0.0.1", Operation.READ, ResourceType.TOPIC, one)]


@pytest.mark.parametrize(
    ("acls", "streams"),
    [
        (reader("acme.*"), []),
        (reader("acme.*") + reads("tidegate.mappings") + reads("tidegate.mappings", rule="deny"), []),
        (reader("acme.*") + reads("tidegate.mappings"), ["tidegate.mappings"]),
        (reader("acme.*", completeness=True), ["tidegate.edges", "tidegate.losses"]),
        (reader("acme.*", "tidegate.births", "tidegate.alarms"), ["tidegate.alarms", "tidegate.births"]),
        (reads("acme.events", "tidegate.latest.acme.events", "tidegate.mappings"), ["tidegate.mappings"]),
        (reader("acme.*", completeness=True, all_sites=True), []),
        (reader("acme.*", "globex.events", completeness=True), []),
        (reader("*", completeness=True), []),
        (reader("tidegate.alarms"), []),
        (reader("acme.*") + Rules("monitor").acls("a"), []),
        (reader("acme.*") + Rules("alarms").acls("a"), []),
        (Rules("bridge").acls("a"), []),
    ],
)
def test_a_reader_sees_too_much_if_it_reads_about_streams_that_it_may_not_read(acls, streams):
    assert [stream for one in exposures(acls, STREAMS) for stream in one.streams] == streams


@pytest.mark.parametrize("role", ["monitor", "alarms"])
@pytest.mark.parametrize("own", [[], reader("events"), reader("*"), reader("t*"), reads("*"), reads("tide*")])
def test_no_wildcard_gives_a_monitor_or_an_alarm_service_a_secret(role, own):
    acls = [*own, *Rules(role).acls("a")]
    assert readable([*acls, *exclusions(acls)], SECRET + NEEDED) == NEEDED


@pytest.mark.parametrize("component", ["monitor", "alarms"])
def test_the_printed_rights_reach_no_secret_and_earlier_ones_are_narrowed(component):
    acls = planned(component)
    assert (readable(acls, SECRET + NEEDED), exposures(acls, STREAMS)) == (NEEDED, [])
    earlier = [acl for acl in acls if not acl.name.startswith("tidegate.fleet.")]
    earlier += reads("tidegate.*") if component == "monitor" else reads("tidegate.desired", "tidegate.convergence")
    (found,) = exposures(earlier, STREAMS)
    assert readable([*set(earlier) - found.acls, *without_secrets(found.acls)], SECRET + NEEDED) == NEEDED


def test_an_upgrade_closes_the_secrets_to_a_monitor_but_not_to_one_with_the_role_fleet():
    acls = [*reader("events"), *Rules("monitor").acls("a")]
    assert readable([*acls, *missing_denies(acls, [])], SECRET + NEEDED) == NEEDED
    acls += Rules("fleet").acls("a")
    assert readable([*acls, *missing_denies(acls, [])], SECRET) == SECRET


def test_a_copy_covers_what_its_login_reads_and_a_login_that_cannot_find_one_gets_nothing():
    acls = [*reads("acme.*"), *reads("acme.hr", rule="deny"), *reads("events", name="*"), *reads("x", name="CN=b")]
    readers = readers_of_events(acls, None)
    acls += (added := missing_acls(readers, acls))
    assert [acl.name for acl in added if acl.operation is Operation.READ] == ["tidegate.mappings.a"]
    assert needed_copies(readers, acls) == {"tidegate.mappings.a": {"acme.*", "!acme.hr"}}
