"""Backends that fail, appear and disappear."""
