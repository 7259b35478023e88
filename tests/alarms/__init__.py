"""Tests of `lb.alarms`."""
