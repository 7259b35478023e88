"""Deploys, drains and scaling, with real traffic."""
