"""Runs the commands of the page on sizing."""

import asyncio
import re
from random import Random

import pytest

from tests.bridge.conftest import Stage
from tests.cli.commands.tidegate import tidegate
from tests.support.markdown import how_to
from tidegate_bridge.kafka.api import TopicSpec
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.internal_streams import PROMPT_COMPACTION


@pytest.mark.slow
async def test_the_commands_give_old_streams_the_settings_of_new_ones(tmp_path):
    commands = [line.split() for line in re.findall(r"^ {4}tidegate (.+)", how_to("sizing"), re.MULTILINE)]
    assert commands
    stage = Stage(tmp_path)
    core = await stage.core()
    client = KafkaClient([core], request_timeout_ms=5_000, chance=Random(1).random)
    try:
        for words in commands:
            await client.ensure_topics({words[2]: TopicSpec(partitions=1, configs={"cleanup.policy": "compact"})})
            done = await asyncio.to_thread(tidegate, *words, "--core", str(core))
            assert done.returncode == 0, done.stderr
            assert {f"{name}={value}" for name, value in PROMPT_COMPACTION.items()} <= set(words)
    finally:
        await client.close()
        await stage.close()
