"""Tests of `lb.edits`, and of its effect on reloads."""
