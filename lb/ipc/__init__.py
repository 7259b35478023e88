"""Communication between the processes of one instance."""
