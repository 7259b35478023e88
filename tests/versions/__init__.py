"""Archives of the releases, for compatibility tests."""
