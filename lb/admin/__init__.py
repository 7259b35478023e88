"""The admin API and the dashboard, served by the controller."""
