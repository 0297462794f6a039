"""The threads that do a process's background work, and keep it apart from forks."""

import os
from collections.abc import Callable
from typing import Any, Final
from weakref import WeakKeyDictionary

#: The function of ``os``, which does nothing on Windows.
register_at_fork: Final[Callable[..., None]] = getattr(os, "register_at_fork", lambda **_: None)
_resets: Final = WeakKeyDictionary[object, Callable[[Any], None]]()
register_at_fork(after_in_child=lambda: [reset(each) for each, reset in list(_resets.items())])


def reset_after_fork(method: Any) -> None:
    """Call a bound method in each forked child, for as long as its object exists."""
    _resets[method.__self__] = method.__func__
