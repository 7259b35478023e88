"""Turns what nginx does into drafts of Accord's listeners, sites and routes."""
