"""The peer transport: authenticated connections between cluster members."""
