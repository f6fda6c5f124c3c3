"""Buffers, filters, compares, plots and formats events. These modules use neither I/O nor Textual."""
