"""Apply one check to many items in one test, and report all that fail."""

import traceback


def check_each(check, items):
    """Call ``check(item)`` for each item. Fail with a list of the offenders, or if there is no item."""
    items, offenders = list(items), []
    assert items, "There is nothing to check."
    for item in items:
        try:
            check(item)
        except Exception as error:
            offenders.append(f"{item!r}: {''.join(traceback.format_exception_only(error))}")
    assert not offenders, f"{len(offenders)} of {len(items)} failed:\n{''.join(offenders)}"
