"""What all commands share: the admin API client, common options, and output."""
