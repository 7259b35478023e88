"""The schema: every section and key of the config file, with its default and description."""
