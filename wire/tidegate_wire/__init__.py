"""Encodes and decodes the formats that Tidegate sends and stores. It does no network I/O.

- `mqtt`: MQTT packets and topic filters.
- `records`: Kafka record batches (magic 2), which the edge writes and every later component moves unchanged.
- `uplink`: the messages between edge and bridge.
- `kafka`: Kafka requests and responses. It needs the `core` or `bridge` extra, and the edge never imports it.
"""
