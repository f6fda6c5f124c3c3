"""Copies records from leaders to followers, which fetch them."""
