"""Choosing a backend, connecting to it and retrying."""
