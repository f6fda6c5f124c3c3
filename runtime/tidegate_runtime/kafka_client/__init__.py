"""The one client for Kafka clusters, on which the bridge and the admin client are built. An edge never imports it.

cluster.py           `ClusterClient`: connections to all nodes, and which node leads each partition
connection.py        one connection and a pool of them, around the sans-IO `conversation.py`
follower.py          follows an internal stream, around the sans-IO `position.py`, which detects rollbacks
retries.py           repeats a call while its error is transient
metadata.py, produce.py, fetch.py, offsets.py, configs.py, stream_creation.py
                     one kind of request each, in a version that Apache Kafka 2.4 to 4.x and the core support
topic_settings.py, retention.py
                     which settings of a stream keep Tidegate's promises on Apache Kafka
login.py, oauth.py, client_files.py, diagnosis.py, rights.py
                     logging in, and explaining why that failed
"""
