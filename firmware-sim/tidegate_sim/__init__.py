"""Simulates MQTT devices with flash storage and power losses, and records what they published in a ledger."""
