"""Checks of the repository itself: its architecture, documentation, Makefile and packages."""
