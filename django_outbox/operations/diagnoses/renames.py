"""Say what to do about a consumer that was probably renamed, in the status and at the end of ``migrate``."""

from __future__ import annotations

from collections.abc import Iterator

from django.utils.translation import gettext as _

from django_outbox.operations.diagnoses.base import Diagnosis, Level, Limits
from django_outbox.operations.monitoring.renames import Rename
from django_outbox.operations.monitoring.stats import Stats


def consumer_renamed(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each pair of stored consumers that are probably the same handler."""
    return map(describe, stats.renames)


def describe(rename: Rename) -> Diagnosis:
    """Return the problem, with advice that repeats no effect in the rename's current state."""
    kept, gone = (rename.old, rename.new) if rename.is_undone else (rename.new, rename.old)
    names = {
        "old": rename.old,
        "new": rename.new,
        "kept": kept,
        "gone": gone,
        "option": rename.option,
    }
    summary = _("'%(old)s' was probably renamed to '%(new)s', and both get each event.")
    if rename.has_started:
        advice = _(
            "The new name is already in use, so changing the name in the code now would repeat its"
            " events. Pause '%(kept)s', stop the workers that have '%(gone)s', run manage.py"
            " outbox_consumers --merge %(gone)s --into %(kept)s, and resume."
        )
    else:
        advice = _(
            'Before the new workers start, make sure that the code has %(option)s="%(old)s".'
            " Otherwise events take effect twice. After the deployment, pause '%(old)s', run manage.py"
            " outbox_consumers --merge %(new)s --into %(old)s, and resume."
        )
    if not rename.is_undone:
        advice += " " + _(
            "If they are different consumers, run manage.py outbox_consumers --remove %(old)s instead."
        )
    if rename.others:
        names["all"] = ", ".join(f"'{each}'" for each in sorted([rename.new, *rename.others]))
        summary = _("'%(old)s' was probably renamed or split, and %(all)s get its events too.")
        split = _(
            "If it was split, do not keep or merge its name: the other parts would miss its waiting"
            " events and repeat its effects. Put '%(old)s' back, and follow 'Split a consumer' in the"
            " manual. If you have done that and reached its last step, remove '%(old)s'. If it was"
            " only renamed to '%(new)s':"
        )
        advice = f"{split} {advice}"
    level = Level.ERROR if rename.has_started else Level.WARNING
    return Diagnosis(
        "consumer_renamed", level, kept, summary % names, advice % names, consumer=kept
    )
