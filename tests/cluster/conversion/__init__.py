"""Tests of the conversion of earlier data formats."""
