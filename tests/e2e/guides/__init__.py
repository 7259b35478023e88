"""The demo, the tutorials and the examples, followed as they are written."""
