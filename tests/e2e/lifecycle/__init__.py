"""Starting, reloading, upgrading and stopping an instance, also from its packages."""
