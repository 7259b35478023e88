"""The text of the config: finding and including files, environment variables, and error positions."""
