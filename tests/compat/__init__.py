"""The documented interfaces, recorded as comparable lines."""
