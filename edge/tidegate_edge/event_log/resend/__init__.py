"""Keeps delivered events and their receipts, so that the edge can resend what the core loses."""
