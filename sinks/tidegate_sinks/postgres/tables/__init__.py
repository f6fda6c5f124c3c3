"""Defines, creates and checks the sink's tables and views."""
