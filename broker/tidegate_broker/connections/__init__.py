"""Handles the packets of each client connection, from CONNECT to the last acknowledgement. It does no I/O."""
