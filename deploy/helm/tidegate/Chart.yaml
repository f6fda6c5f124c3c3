apiVersion: v2
name: tidegate
description: A secured IoT gateway with sinks, alarms and nightly backups, on its built-in core or on your Kafka.
version: 0.1.0
