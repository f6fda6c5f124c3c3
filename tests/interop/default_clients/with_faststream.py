"""Prints the stream and the value of COUNT records. Arguments: CORE COUNT STREAM..."""

import asyncio
import sys

from faststream import FastStream
from faststream.kafka import KafkaBroker, KafkaMessage

core, count, *streams = sys.argv[1:]
broker = KafkaBroker(core, logger=None)
app = FastStream(broker, logger=None)
lines = []


@broker.subscriber(*streams, auto_offset_reset="earliest")
async def take(message: KafkaMessage):
    lines.append(f"{message.raw_message.topic} {message.body.decode()}\n")
    if len(lines) == int(count):
        app.exit()


asyncio.run(app.run())
sys.stdout.writelines(lines)
