"""Converts the data of earlier formats, once. See "Earlier formats" in docs/design/formats.md."""
