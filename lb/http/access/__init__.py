"""
The guards that keep a request from reaching a protected target through a less protected route.

A request is checked at three moments:

1. During routing, `ambiguity` compares the routes of all readings of its path.
2. After the plugins have run, `rewrite_guards` checks the target of a rewrite.
3. After the disk lookup, `file_guards` checks the file or script that was found.
"""
