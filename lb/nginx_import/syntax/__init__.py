"""Reads nginx's files into a tree of directives, without interpreting them."""
