"""Archives of released versions, for compatibility tests."""
