"""Tests conversions, forgotten producers and a rollback on an Apache Kafka node on which no other bridge runs."""

# ruff: noqa: F811 # a test's argument has the name of an imported fixture

import pytest

from tests.bridge import conftest
from tests.interop import kafka_duplicate_checks as duplicates
from tests.interop import kafka_receipt_checks as receipts
from tests.interop import kafka_retention_checks as retention
from tests.interop.forgetful_kafka import kafka  # noqa: F401 # a fixture
from tests.support.apache_kafka import DOWNLOAD_TIMEOUT_S

pytestmark = pytest.mark.timeout(DOWNLOAD_TIMEOUT_S + 120)
stage = conftest.stage


def test_streams_and_arrivals_of_format_1_are_converted_beside_an_old_bridge(kafka, tmp_path):
    retention.check_upgrade(kafka.address, tmp_path)


async def test_a_retention_record_follows_its_topic(kafka, monkeypatch):
    await retention.check_records_follow_their_topics(kafka.address, monkeypatch)


def test_a_setting_that_the_cluster_changes_is_reported(kafka, monkeypatch):
    retention.check_settings_are_read_back(kafka.address, monkeypatch)


async def test_another_bridge_finds_an_old_batch(kafka, stage, monkeypatch):
    await duplicates.check_other_bridges_find_old_batches(kafka.address, stage, monkeypatch)


@pytest.mark.parametrize(("bridge_crashes", "batch_is_deleted"), [(False, True), (True, False), (True, True)])
async def test_a_returning_site_stores_its_batch_once_or_reports_its_doubt(
    kafka, stage, monkeypatch, bridge_crashes, batch_is_deleted
):
    await duplicates.check_returning_site(
        kafka.address, stage, monkeypatch, bridge_crashes=bridge_crashes, batch_is_deleted=batch_is_deleted
    )


async def test_a_rollback_is_noticed_and_counted(kafka, stage, monkeypatch):
    await receipts.check_rollback(kafka, stage, monkeypatch)
