"""Keep blind indexes complete while their definitions and keys change, or refuse to use them.

``records`` stores how each column's tags are made, and only ``building`` changes that. ``state`` is
what a process remembers of it. ``writing`` and ``locking`` act on that state.
"""
