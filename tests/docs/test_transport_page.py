"""The transport of the how-to passes the conformance suite, and the commands run it."""

import ast
import re
from importlib import import_module

import pytest

from tests.support.pages import DOCS, Reader, set_up

PROJECT = f"""
```console
$ django-admin startproject mysite .
```

```{{code-block}} python
:caption: mysite/settings.py (at the end)

INSTALLED_APPS = ["mysite"]
ROOT_URLCONF = None
{set_up()}
```

```{{code-block}} python
:caption: mysite/consumers.py

from django_outbox.consumers import consumer

@consumer("stock.changed", name="ledger")
def book(message):
    print("booked", message.payload["number"])
```
"""
USE = """
```console
$ python manage.py migrate
```

```{code-block} python
:caption: issue.py

from django.db import transaction
from django_outbox import enqueue

with transaction.atomic():
    enqueue("stock.changed", {"number": 7})
```

```console
$ python manage.py shell -c "import issue"
$ python manage.py outbox_relay --once
$ python manage.py outbox_consume --publisher redis
...booked 7
```

```{code-block} python
:caption: mysite/settings.py (at the end)

OUTBOX["PUBLISHERS"]["redis"]["BACKEND"] = "redis_operations.ManagedPublisher"
```

```console
$ python manage.py shell -c "import issue"
$ python manage.py outbox_relay --once
$ python manage.py outbox_stats --json
..."transport": "redis"...
$ python manage.py outbox_consume --publisher redis
...booked 7...
```
"""
PAGE = (DOCS / "howto/add-a-transport.md").read_text(encoding="utf-8")
EXAMPLES = {
    name: (DOCS / "examples" / name).read_text(encoding="utf-8")
    for name in re.findall(r"\(\.\./examples/(\w+\.py)\)", PAGE)
}


@pytest.mark.full
@pytest.mark.thorough
def test_the_transport_of_the_page_conforms_and_delivers(tmp_path, redis_server):
    for name, code in EXAMPLES.items():
        (tmp_path / name).write_text(code, encoding="utf-8")
    Reader(tmp_path, {"REDIS_URL": redis_server.url}).do(PROJECT + PAGE + USE)
    assert not redis_server.client.exists("events")


def test_the_examples_import_only_names_of_the_api_reference():
    reference = (DOCS / "reference/api.md").read_text(encoding="utf-8")
    code = "".join(EXAMPLES.values())
    lines = [line for line in code.splitlines() if line.startswith("from django_outbox")]
    assert lines
    for node in ast.parse("\n".join(lines)).body:
        for name in node.names:
            assert name.name in import_module(node.module).__all__
            assert f":: {node.module}.{name.name}\n" in reference
