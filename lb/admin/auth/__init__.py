"""Who may do what through the admin API: tokens, sessions, roles and scopes."""
