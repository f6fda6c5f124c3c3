"""The Kafka protocol: its messages, and the one client that bridge, administration and core nodes connect with.

messages.py       requests and responses as dataclasses (kio), frames as bytes
conversation.py   a client's side of one connection: frames, which answer is whose, versions, logging in (sans-IO)
connection.py     its asyncio shell, and a pool that connects again
login.py          how a client gets in, as a value; client_files.py reads Kafka's own files for it
acls.py           access control lists, and what they add up to
scram.py          SCRAM, both sides (sans-IO); oauth.py fetches tokens
"""
