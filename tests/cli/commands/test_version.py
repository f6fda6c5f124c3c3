"""`tidegate version` without `--all`."""

import json
import ssl
import sys
from importlib import metadata

from tests.cli.commands.tidegate import tidegate


def test_it_shows_the_versions_of_tidegate_python_and_openssl():
    found = json.loads(tidegate("version", "--json").stdout)
    assert found["version"] == metadata.version("tidegate")
    assert sys.version.startswith(f"{found['python']} ")
    assert ssl.OPENSSL_VERSION.startswith(f"OpenSSL {found['openssl']} ")
    assert tidegate("version").stdout == "tidegate {version} (Python {python}, OpenSSL {openssl})\n".format(**found)
