"""Commands are tried on the core node that the SDK is tried on."""

from tests.sdk.conftest import *  # noqa: F403 # its fixtures
