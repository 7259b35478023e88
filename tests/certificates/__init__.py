"""Tests of `lb.certificates`."""
