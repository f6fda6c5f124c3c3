"""Defines, encodes and sends the messages that core nodes exchange."""
