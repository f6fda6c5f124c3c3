"""Handles Kafka requests, with one module per subject and one function per API."""
