"""Sparkplug B (specification 3.0.0): topics, payloads, and the state that a reader keeps for each node. No I/O.

`topics`, `message` and `births` need only the standard library. The other modules need protobuf.
"""
