"""Defines the messages between edge and bridge, which work over any MQTT 3.1.1 broker.

An edge publishes under `tidegate/v1/{edge}/`: `hello` to start the handshake, `batch` for events, and `presence` for
its status report (retained, with a last will). A bridge answers under the same prefix: `welcome` completes the
handshake, and `ack` answers each batch. `config` and `command` carry an operator's requests to the edge.

The acknowledgement is a separate message because a PUBACK only means that the broker in between has the batch. An `ack`
means that the core has committed it.
"""
