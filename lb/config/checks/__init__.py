"""The errors and warnings that involve several sections, such as a route that another one shadows."""
