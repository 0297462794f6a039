"""Select work wherever it is stored, preview an action on it, and apply the action.

Only an id reaches every place. Do not widen ``--all`` or ``--topic``, because existing scripts would
then run more work after an upgrade.
"""
