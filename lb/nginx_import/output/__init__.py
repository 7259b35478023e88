"""Arranges the drafts as a person would, checks them with Accord's loader, and writes them as TOML."""
