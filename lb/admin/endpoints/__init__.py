"""The handlers of the admin API's paths, in one module for each kind of resource."""
