"""The servers that the sinks' tests share."""

import pytest

from tests.sinks.rig import running_core
from tests.support.postgres import Postgres


@pytest.fixture(scope="module")
def core(tmp_path_factory):
    with running_core(tmp_path_factory.mktemp("core")) as core:
        yield core


@pytest.fixture(scope="module")
def postgres():
    with Postgres() as server:
        yield server


@pytest.fixture
def dsn(postgres):
    return postgres.new_database()


@pytest.fixture(autouse=True)
def no_aws_lookups(monkeypatch):
    """The AWS library would otherwise ask the EC2 metadata service for a region."""
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
