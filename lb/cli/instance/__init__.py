"""The commands that configure, run, reload, upgrade and stop one instance, and those for plugin authors."""
