"""Runs the `lb` command. Each package puts the path of its own Python before this text."""

from lb.cli import main

main()
