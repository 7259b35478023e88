"""Backend health in the controller: active checks, ejections and operator overrides."""
