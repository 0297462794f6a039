"""Write what ``get_result()`` says about each committed task to the JSON file that the argument names."""

import json
import sys
from contextlib import suppress
from pathlib import Path

import django
from django.tasks.exceptions import TaskResultDoesNotExist


def main():
    django.setup()
    from tests.faults.seeded.shop.django_tasks import invoice
    from tests.faults.seeded.shop.models import Change

    results = {}
    for change in Change.objects.filter(topic="task"):
        with suppress(TaskResultDoesNotExist):
            result = invoice.get_result(change.message_id)
            results[result.id] = [result.status, result.finished_at is not None]
    Path(sys.argv[1]).write_text(json.dumps(results))


if __name__ == "__main__":
    main()
