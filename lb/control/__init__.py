"""The control plane: the code that runs in the controller process."""
