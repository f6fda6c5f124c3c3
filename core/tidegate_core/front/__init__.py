"""Serves Kafka clients: sockets, authentication, authorization, and a handler for each request."""
