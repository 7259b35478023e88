"""Helpers that run a proxy inside the test process, and talk to it in raw bytes."""
