"""Finding plugins, and validating their settings."""
