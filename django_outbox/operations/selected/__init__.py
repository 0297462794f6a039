"""Select work wherever it is stored, preview an action on it, and apply the action."""
