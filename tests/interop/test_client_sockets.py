"""A socket that our code leaks fails a test, but one that another project's client leaks does not."""

import gc
import logging
import socket

import pytest
from kafka import KafkaAdminClient
from kafka.errors import KafkaError

from tests.support.ports import free_port


def test_the_sockets_that_kafka_python_leaves_open_cause_no_warning(caplog, recwarn):
    caplog.set_level(logging.CRITICAL, "kafka")  # a captured error would keep its socket
    with pytest.raises(KafkaError):
        KafkaAdminClient(bootstrap_servers=f"127.0.0.1:{free_port()}", bootstrap_timeout_ms=300)
    gc.collect()
    assert [str(warning.message) for warning in recwarn] == []


def test_any_other_socket_that_is_left_open_causes_a_warning():
    with pytest.warns(ResourceWarning, match="unclosed"):
        socket.socket()
