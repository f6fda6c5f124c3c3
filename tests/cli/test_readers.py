"""A reader's ACLs, and the file with its login."""

from pathlib import Path

import pytest

from tidegate_cli.readers.properties import ReaderLogin, reader_files
from tidegate_cli.readers.rights import Reader, reader_acls, readers_in
from tidegate_wire.errors import ConfigError
from tidegate_wire.kafka.acls import Acl

LOGIN = ReaderLogin(name="anna", servers="a:1", protocol="SSL", authorities_pem="CA", identity_pem="KEY")


def test_only_names_that_can_change_nothing_are_readers():
    acls = reader_acls("anna", ["events", "plant-*"], ["night"], completeness=True)
    acls += reader_acls("bridge", ["events"], [], completeness=False)
    acls.append(Acl.from_words(["topic", "literal", "events", "User:bridge", "*", "write", "allow"]))
    anna = Reader("anna", ["events", "plant-*", "tidegate.edges"], ["anna", "anna-*", "night"])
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
