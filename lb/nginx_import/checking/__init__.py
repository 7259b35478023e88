"""Checks a loaded draft against what nginx does with sample requests."""
