"""Turns an event into named values, by the rules that the sinks, the alarms and the monitor apply."""

from tidegate_values.payloads import PayloadValues, Problem, Unread, Value, read_values, unread_numbers, values_of

__all__ = ["PayloadValues", "Problem", "Unread", "Value", "read_values", "unread_numbers", "values_of"]
