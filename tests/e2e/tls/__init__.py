"""Certificates, from files and from an ACME CA."""
