"""Entry point for `python -m lb.cli`, which is equivalent to the `lb` script."""

from lb.cli import main

main()
