"""Gives the command tests the same core node as the SDK's tests."""

from tests.sdk.conftest import *  # noqa: F403 # its fixtures
