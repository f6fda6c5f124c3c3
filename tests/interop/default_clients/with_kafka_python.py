"""Prints the stream and the value of COUNT records. Arguments: CORE COUNT STREAM..."""

import sys
from itertools import islice

from kafka import KafkaConsumer

core, count, *streams = sys.argv[1:]
consumer = KafkaConsumer(*streams, bootstrap_servers=core, auto_offset_reset="earliest")
for record in islice(consumer, int(count)):
    sys.stdout.write(f"{record.topic} {record.value.decode()}\n")
consumer.close()
