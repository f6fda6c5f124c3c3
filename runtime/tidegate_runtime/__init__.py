"""Provides what every component needs to run: TLS, enrolment, a Kafka client, metrics, files and tasks."""
