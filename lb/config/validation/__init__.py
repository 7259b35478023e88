"""Turning parsed TOML into a valid config, and the rules for what a rollout may change."""
