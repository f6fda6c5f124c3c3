"""A reader's ACLs, and the file with its login."""

from fnmatch import fnmatchcase
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from tidegate_admin.trust.readers.exclusions import exclusions, shared_groups
from tidegate_admin.trust.readers.properties import ReaderLogin, reader_files
from tidegate_admin.trust.readers.registry import ReaderRegistry
from tidegate_admin.trust.readers.rights import Reader, reader_acls, readers_in
from tidegate_wire.errors import ConfigError, RefusedError
from tidegate_wire.kafka.acls import Acl, AclBook, Operation, ResourceType
from tidegate_wire.mappings import MAPPINGS_STREAM, copy_stream
from tidegate_wire.uplink.latest import latest_stream

LOGIN = ReaderLogin(name="anna", servers="a:1", protocol="SSL", authorities_pem="CA", identity_pem="KEY")


def test_only_names_that_can_change_nothing_are_readers():
    acls = reader_acls("anna", ["events", "plant-*"], ["night"], completeness=True)
    acls += reader_acls("bridge", ["events"], [], completeness=False)
    acls.append(Acl.from_words(["topic", "literal", "events", "User:bridge", "*", "write", "allow"]))
    streams = ["events", "plant-*", "tidegate.edges", "tidegate.latest.events", "tidegate.latest.plant-*"]
    streams += ["tidegate.losses", "tidegate.mappings.anna"]
    anna = Reader("anna", streams, ["anna", "anna-*", "night"], ["write stream tidegate.watches"])
    assert readers_in(acls) == {"anna": anna}


@pytest.mark.parametrize(("stream", "group"), [("", "g"), ("a b", "g"), ("a*b", "g"), ("a", ""), ("a", "*g")])
def test_a_bad_stream_or_group_is_refused(stream, group):
    with pytest.raises(ConfigError):
        reader_acls("anna", [stream], [group], completeness=False)


@pytest.mark.parametrize(
    ("output", "location"), [("logins/a.properties", "a-ca.crt"), ("/x y/a.conf", "/x y/a-ca.crt")]
)
def test_the_file_refers_to_its_companions_by_name_unless_its_path_is_absolute(output, location):
    assert f"\nssl.ca.location={location}\n" in reader_files(LOGIN, Path(output))[Path(output)]


@pytest.mark.parametrize("output", ["a\nb=c", "a\\b", "/ü/a", " a", "${env:A}", "a" * 500])
def test_a_path_that_the_dialects_read_differently_is_refused(output):
    with pytest.raises(ConfigError, match="would not both understand"):
        reader_files(LOGIN, Path(output))


INTERNAL = [
    "tidegate.commands",
    "tidegate.losses",
    "tidegate.edges",
    "tidegate.future",
    "tidegate.moves",
    "__consumer_offsets",
]
EVENTS = ["truck-1", "t", "tide", "tidal", "events", "event", "events-2", "Tank", "_x"]


def granted(**readers):
    """The ACLs of readers, each given as its streams and its other groups."""
    return [
        acl
        for name, (streams, groups) in readers.items()
        for acl in reader_acls(name, streams, groups, completeness=False)
    ]


def readable(acls, name, resource, names):
    book = AclBook()
    for acl in [*acls, *exclusions(acls)]:
        book.add(acl)
    return {one for one in names if book.allows(f"User:{name}", "10.0.0.1", Operation.READ, resource, one)}


@pytest.mark.parametrize(
    "streams",
    [
        ["*"],
        ["t*"],
        ["_*"],
        ["tide*", "events"],
        ["tidegate*"],
        ["*", "tidegate.losses", "__consumer_offsets"],
        ["t*", "tidegate.edges", "event*"],
    ],
)
def test_a_wildcard_covers_events_their_latest_values_the_mappings_and_nothing_else(streams):
    events = {stream for stream in EVENTS if any(fnmatchcase(stream, pattern) for pattern in streams)}
    meant = events | set(map(latest_stream, events)) | (set(streams) & set(INTERNAL))
    mappings = [MAPPINGS_STREAM, *map(copy_stream, ("anna", "ann", "anna-2", "bob", "b.o_b"))]
    meant |= set(mappings) if "*" in streams else {copy_stream("anna")}
    everything = [*EVENTS, *map(latest_stream, EVENTS), *INTERNAL, *mappings]
    assert readable(granted(anna=(streams, [])), "anna", ResourceType.TOPIC, everything) == meant


def test_a_wildcard_among_internal_streams_is_refused():
    for stream in ("tidegate.*", "tidegate.c*", "__*"):
        with pytest.raises(ConfigError, match="only internal streams"):
            granted(anna=([stream], []))


def test_ordinary_readers_and_users_made_by_hand_get_no_denies():
    by_hand = Acl.from_words(["topic", "literal", "*", "User:backup", "*", "read", "allow"])
    assert (
        exclusions([*granted(anna=(["events", "plant-*"], ["night"]), bob=(["events"], ["night"])), by_hand]) == set()
    )


def test_a_reader_keeps_its_denies_when_it_gets_other_rights():
    acls = granted(anna=(["*"], []))
    writes = Acl.from_words(["topic", "literal", "results", "User:anna", "*", "write", "allow"])
    describes = Acl.from_words(["cluster", "literal", "kafka-cluster", "User:anna", "*", "describe", "allow"])
    assert exclusions([*acls, writes, describes]) == exclusions(acls) != set()


def test_each_reader_has_its_groups_to_itself():
    acls = granted(**{name: (["events"], []) for name in ("app", "app-2", "app-2-x")}, wide=(["events"], ["*"]))
    groups = ["app", "app-1", "app-2", "app-20", "app-2-a", "app-2-x", "app-2-x-1", "night"]
    assert {name: readable(acls, name, ResourceType.GROUP, groups) for name in readers_in(acls)} == {
        "app": {"app", "app-1", "app-20"},
        "app-2": {"app-2", "app-2-a"},
        "app-2-x": {"app-2-x", "app-2-x-1"},
        "wide": {"night"},
    }
    assert shared_groups(acls) == set()


@pytest.mark.parametrize(("name", "group"), [("bob", "app"), ("bob", "app-1"), ("bob", "app-*"), ("app-2", "a*")])
def test_a_group_that_no_deny_can_keep_apart_is_reported(name, group):
    assert shared_groups(granted(app=(["events"], []), **{name: (["events"], [group])})) == {(name, group, "app")}


@pytest.mark.parametrize(
    ("name", "groups", "is_allowed"),
    [("tidegate", [], False), ("anna", ["*"], False), ("anna", ["t*"], False), ("anna", ["tidegate-sink-*"], True)],
)
def test_a_reader_gets_the_groups_of_sinks_only_by_naming_them(name, groups, is_allowed):
    own, other = f"{name}-tidegate-sink-mqtt-1", "tidegate-sink-mqtt-1"
    found = readable(granted(**{name: (["events"], groups)}), name, ResourceType.GROUP, [own, other])
    assert found == ({own, other} if is_allowed else {own})


@pytest.mark.parametrize("name", ["tidegate-sink", "tidegate-sink-mqtt"])
async def test_a_name_whose_own_groups_are_those_of_sinks_is_refused(name, monkeypatch, tmp_path):
    for listing in ("list_acls", "list_users"):
        monkeypatch.setattr(f"tidegate_admin.trust.readers.registry.{listing}", AsyncMock(return_value=[]))
    registry = ReaderRegistry(Mock(), Mock(is_tls=False), core="127.0.0.1:1", ca_dirs=[])
    with pytest.raises(RefusedError, match="offsets of sinks"):
        await registry.add(name, reader_acls(name, ["events"], [], completeness=False), tmp_path / "a", renew=False)
