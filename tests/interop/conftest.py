"""Defines the fixtures that apply to all tests with other projects' programs."""

import pytest
from kafka.net.inet import KafkaNetSocket

from tests.support.client_sockets import closed_when_freed


@pytest.fixture(autouse=True, scope="session")
def _kafka_pythons_sockets():
    """kafka-python leaves a socket open if it is refused, or if the client is closed while a request is unsent."""
    new_socket = KafkaNetSocket.socket
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(KafkaNetSocket, "socket", lambda *arguments: closed_when_freed(new_socket(*arguments)))
        yield
