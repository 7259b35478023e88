"""The types of single config values, such as addresses, durations and secrets."""
