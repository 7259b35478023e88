"""The measurements of `growth.py`."""
