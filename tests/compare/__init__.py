"""Tests of `lb compare`."""
