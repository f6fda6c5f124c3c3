"""Manages a gateway as its operator sees it. It returns typed values, and neither prints nor parses options."""
