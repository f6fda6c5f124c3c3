"""Keeps the ages and times of events right when the wall clock is wrong or jumps."""
