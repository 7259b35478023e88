"""The config file: schema, loading, validation with source positions, and diffs."""
