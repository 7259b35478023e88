"""The commands for a cluster: members, backups, config rollouts, locks and external stores."""
