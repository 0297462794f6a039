"""How the package hangs together: what import-linter cannot say.

The layers themselves stand in ``pyproject.toml``.
"""

from __future__ import annotations

import ast
import importlib
import os
import re
import subprocess
import sys
import tomllib
from functools import cache
from graphlib import TopologicalSorter
from importlib.util import resolve_name
from pathlib import Path

import pytest

import django_outbox

PACKAGE = Path(django_outbox.__file__).parent
ROOT = PACKAGE.parent
DOCS = ROOT / "docs"

#: Who may import a broker's library; everybody else reaches it through these.
OWNERS = {
    "pika": {"brokers.rabbitmq"},
    "celery": {"brokers.celery", "celery_workers", "durable", "tasks"},
    "kombu": {"brokers.celery", "celery_workers", "durable"},
    "confluent_kafka": {"brokers.kafka"},
    "psycopg": {"databases.postgresql", "databases.compat"},
    "prometheus_client": {"contrib.prometheus"},
    "opentelemetry": {"contrib.opentelemetry"},
    "sentry_sdk": {"contrib.sentry"},
    "health_check": {"contrib.health"},
}

#: Who may look at a database's vendor.
VENDOR_SPECIFIC = {
    "databases",
    "mongodb",
    # Each vendor has its own change log.
    "brokers.debezium.logs",
    # The checks of each vendor's settings, and the SQL of deliveries, which needs the models.
    "checks.databases",
    "deliveries.vendors",
    # These parts must not import ``databases``.
    "encryption.databases",
    "foundation.migrating.databases",
    "foundation.orm.databases",
}

#: The only part of the encryption app that needs the outbox app.
ERASURE_OF_THE_OUTBOX = "encryption.erasure.outbox"

_CONTRACTS = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["tool"][
    "importlinter"
]
#: Decisions without I/O: importing them loads neither Django nor a broker.
[PURE] = (each for each in _CONTRACTS["contracts"] if each["id"] == "decisions")


@cache
def modules() -> dict[str, Path]:
    """Every module of the package by its dotted name without the root."""
    return {
        ".".join(path.relative_to(PACKAGE).with_suffix("").parts).removesuffix(".__init__"): path
        for path in PACKAGE.rglob("*.py")
    }


@cache
def imported_by(path: Path) -> set[str]:
    """The top-level packages that a module imports anywhere in it."""
    names: set[str] = set()
    for node in ast.walk(syntax_of(path)):
        if isinstance(node, ast.Import):
            names.update(alias.name.split(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            names.add(node.module.split(".")[0])
    return names


def imported_from_here(path: Path) -> set[str]:
    """The modules of this package that a module imports, without the root."""
    found: set[str] = set()
    for node in ast.walk(syntax_of(path)):
        if isinstance(node, ast.Import):
            found.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            found.update(f"{node.module}.{alias.name}" for alias in node.names)
    root = "django_outbox."
    return {name.removeprefix(root) for name in found if name.startswith(root)}


def belongs_to(module: str, owners: set[str]) -> bool:
    return any(module == owner or module.startswith(f"{owner}.") for owner in owners)


def test_a_brokers_library_is_imported_only_where_it_belongs() -> None:
    strangers = {
        f"{name} imports {library}"
        for name, path in modules().items()
        if re.search(rf"(import|from) ({'|'.join(OWNERS)})", path.read_text("utf-8"))
        for library in OWNERS.keys() & imported_by(path)
        if not belongs_to(name, OWNERS[library])
    }
    assert strangers == set()


def test_a_databases_vendor_is_read_only_where_the_differences_belong() -> None:
    """Other code asks for a capability, in ``databases/features.py`` or ``connection.features``."""
    readers = {
        name
        for name, path in modules().items()
        if "migrations" not in path.parts and re.search(r"\.vendor\b", path.read_text("utf-8"))
    }
    assert {name for name in readers if not belongs_to(name, VENDOR_SPECIFIC)} == set()


def test_encryption_can_be_used_alone() -> None:
    shared = {f"foundation.{name}" for name in ("orm", "migrating", "libraries", "background")}
    shared.add("foundation.startup.lazy")
    strangers = {
        f"{name} imports {imported}"
        for name, path in modules().items()
        if belongs_to(name, {"encryption"}) and not belongs_to(name, {ERASURE_OF_THE_OUTBOX})
        for imported in imported_from_here(path)
        if not belongs_to(imported, {"encryption", *shared})
    }
    assert strangers == set()


def test_only_the_outbox_app_loads_the_erasure_of_its_messages() -> None:
    naming = {
        name
        for name, path in modules().items()
        if ERASURE_OF_THE_OUTBOX in imported_from_here(path)
        or ERASURE_OF_THE_OUTBOX in path.read_text("utf-8")
    }
    outside = {name for name in naming if not belongs_to(name, {ERASURE_OF_THE_OUTBOX})}
    assert outside == {"apps", "checks"}


#: The modules that may refer to a function by its path, with ``on_use()``.
REGISTERS_BY_PATH = {
    # The apps' configurations, and the list of checks.
    "apps",
    "encryption.apps",
    "checks",
    # The admin's URLs.
    "admin.base",
    "admin.calls",
    "admin.pauses",
    # These declare what a Celery worker will load, and that code imports them.
    "brokers.celery.state",
    "durable.consumer",
}


def test_on_use_appears_only_where_parts_are_registered() -> None:
    """Elsewhere, a path in a string would hide an import from mypy and import-linter."""
    users = {
        name
        for name, path in modules().items()
        if "on_use" in path.read_text("utf-8")
        and "foundation.startup.lazy.on_use" in imported_from_here(path)
    }
    assert users == REGISTERS_BY_PATH


def test_a_decision_module_loads_neither_django_nor_a_broker() -> None:
    script = f"""
import sys
for module in {PURE["source_modules"]}:
    before = set(sys.modules)
    __import__(module)
    for name in set(sys.modules) - before:
        if name in {PURE["forbidden_modules"]}:
            print(module, "loads", name)
            del sys.modules[name]
"""
    ran = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True, cwd=ROOT
    )
    assert ran.stdout.splitlines() == []


def test_importing_the_package_loads_neither_django_nor_a_model() -> None:
    script = "import sys; import django_outbox; print('django' in sys.modules)"
    ran = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True, cwd=ROOT
    )
    assert ran.stdout.strip() == "False"


@pytest.mark.slow
def test_a_process_that_only_enqueues_loads_no_broker() -> None:
    script = (
        "import sys, django; django.setup(); from django_outbox import enqueue;"
        " print(*(name for name in ('pika', 'celery', 'kombu', 'confluent_kafka') if name in sys.modules))"
    )
    ran = subprocess.run(
        [sys.executable, "-c", script],
        capture_output=True,
        text=True,
        check=True,
        cwd=ROOT,
        env={**os.environ, "DJANGO_SETTINGS_MODULE": "example_project.settings"},
    )
    assert ran.stdout.split() == []


@pytest.mark.slow
def test_a_projects_celery_py_can_import_the_integration_before_django_is_set_up() -> None:
    script = "import django_outbox.contrib.celery, django_outbox.tasks"
    subprocess.run([sys.executable, "-c", script], check=True, cwd=ROOT)


def test_no_import_goes_in_a_circle_not_even_from_inside_a_function() -> None:
    grimp = pytest.importorskip("grimp", reason="it comes with the dependency group 'lint'")
    graph = grimp.build_graph("django_outbox", cache_dir=None)
    imports = {name: graph.find_modules_directly_imported_by(name) for name in graph.modules}
    assert set(TopologicalSorter(imports).static_order()) == graph.modules  # or it names the circle


def test_every_public_name_can_be_imported_and_has_a_docstring() -> None:
    for name in django_outbox.__all__:
        assert getattr(django_outbox, name).__doc__, name


def test_every_public_name_stands_in_the_api_reference() -> None:
    reference = (DOCS / "reference" / "api.md").read_text(encoding="utf-8")
    assert set(django_outbox.__all__) <= set(re.findall(r"\w+", reference))


def test_every_lazy_import_works() -> None:
    """Python notices a wrong name in a lazy import only when the name is used."""
    for name, path in modules().items():
        if re.search("^lazy from", path.read_text("utf-8"), re.MULTILINE):
            module = importlib.import_module(f"django_outbox.{name}".removesuffix(".__init__"))
            for attribute in dir(module):
                getattr(module, attribute)
            assert set(getattr(module, "__all__", ())) <= set(dir(module)), name


def test_every_module_says_what_it_is_for() -> None:
    trees = {n: syntax_of(path) for n, path in modules().items() if "migrations" not in path.parts}
    assert [name for name, tree in trees.items() if tree.body and not ast.get_docstring(tree)] == []


def test_every_logger_of_the_package_escapes_its_records() -> None:
    """``foundation/logs/safety.py`` names the loggers of the modules that cannot import it."""
    plain = re.compile(r'(?:getLogger|lasting_logger)\((__name__|"django_outbox[^"]*")\)')
    found = {
        f"django_outbox.{name}" if argument == "__name__" else argument.strip('"')
        for name, path in modules().items()
        for argument in plain.findall(path.read_text(encoding="utf-8"))
    }
    assert found == {
        "django_outbox.encryption",
        "django_outbox.libraries",
        "django_outbox.publishers.base",
    }


SQL = re.compile(r"\b(SELECT|UPDATE|INSERT INTO|DELETE FROM|ALTER TABLE) ")
#: The functions that replace text in a module that contains SQL, and what they replace it in.
REPLACES_TEXT = {
    "databases.compat.with_index_hint": "the ORM's UPDATE, because Django has no index hints",
    "brokers.debezium.logs.connector_name": "a database's name",
    "databases.postgresql.text_array": "values",
    "encryption.databases.without_like_index": "the name of a column's type",
}


@cache
def syntax_of(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"))


def texts_in(tree: ast.AST) -> list[str]:
    """The source of each string and f-string, except for docstrings."""
    docstrings = {node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    return [
        node.value if isinstance(node, ast.Constant) else ast.unparse(node)
        for node in ast.walk(tree)
        if node not in docstrings
        and (isinstance(node, ast.JoinedStr) or isinstance(getattr(node, "value", None), str))
    ]


def calls_of(tree: ast.AST, *methods: str) -> list[ast.Call]:
    calls = (node for node in ast.walk(tree) if isinstance(node, ast.Call))
    return [call for call in calls if getattr(call.func, "attr", "") in methods]


def replaces_words(call: ast.Call) -> bool:
    """Whether the call replaces text, and more than a single character."""
    return len(call.args) > 1 and len(str(getattr(call.args[0], "value", call.args[0]))) > 1


STATE = "status|available_at|published_at|attempts|lease_token|lease_expires_at|leased_by"
#: The modules that write columns with these names, and the rows in which they do.
CHANGES_STATE = {
    "databases.lifecycle": "outbox messages",
    "mongodb.database": "outbox messages, to claim and settle them without SQL",
    "deliveries.lifecycle": "deliveries",
    "deliveries.vendors": "deliveries",
    "migrations.0042_dead_deliveries_block": "deliveries, once",
    "migrations.0053_convert_states": "outbox messages and deliveries, once",
    "idempotency.calls": "external calls",
    "webhooks.outgoing.schedule": "destinations",
}


def changes_state(tree: ast.Module) -> bool:
    """Whether a module sets a state column with the ORM, in SQL or in a MongoDB pipeline."""
    writes = calls_of(tree, "update", "create", "save", "bulk_update", "update_or_create")
    for call in writes:
        for argument in (*call.args, *call.keywords):
            text = ast.unparse(argument)
            # Many models have a status. That of an outbox message is a member of Status.
            if re.search(rf"(^|')(?!status)({STATE})[=']|^status=.*\bStatus\.", text):
                return True
    assignment = re.compile(rf"\bSET\b((?!WHERE).)*\b({STATE}) =", re.DOTALL)
    return bool(calls_of(tree, "update_many") and "lease_token" in texts_in(tree)) or any(
        map(assignment.search, texts_in(tree))
    )


@pytest.mark.slow
def test_only_its_life_cycle_changes_the_state_of_an_outbox_message() -> None:
    found = {
        name
        for name, path in modules().items()
        if re.search(STATE, path.read_text(encoding="utf-8")) and changes_state(syntax_of(path))
    }
    assert found == CHANGES_STATE.keys()


@pytest.mark.parametrize(
    "code",
    [
        "rows.update(status=Status.DEAD)",
        "rows.update(available_at=now)",
        "rows.update(**{'lease_token': None})",
        "message.save(update_fields=['attempts'])",
        "cursor.execute(f'UPDATE {table} SET kind = %s, status = %s')",
    ],
)
def test_a_change_of_state_is_recognised(code: str) -> None:
    assert changes_state(ast.parse(code))


def test_sql_is_composed_from_parts_and_never_edited() -> None:
    """A replacement silently does nothing once somebody rewords the statement that it edits."""
    found = {
        f"{name}.{getattr(definition, 'name', definition.lineno)}"
        for name, path in modules().items()
        if SQL.search(path.read_text(encoding="utf-8"))
        and any(map(SQL.search, texts_in(syntax_of(path))))
        for top in syntax_of(path).body
        for definition in (top.body if isinstance(top, ast.ClassDef) else [top])
        if any(map(replaces_words, calls_of(definition, "replace", "sub", "subn")))
    }
    assert found == REPLACES_TEXT.keys()


#: The dotted path of a test module or of the top ``conftest.py``, in an import or in a string.
TEST_MODULE = re.compile(r"\btests(?:\.\w+)*\.test_\w+|\btests\.conftest\b")
MAY_IMPORT_TESTS = (
    "contract/test_partitioned.py",  # It runs the tests of the contract again, on another table.
)


def named_test_modules(module: str, source: str) -> set[str]:
    """Return the other test modules that this module's source imports, or names in a string."""
    paths = [source]
    for origin, names in re.findall(r"^ *from ([\w.]+) import (\([^)]*|.*)", source, re.MULTILINE):
        origin = resolve_name(origin, module.rpartition(".")[0])
        paths += [f"{origin}.{name}" for name in re.findall(r"\w+", names)]
    return set(TEST_MODULE.findall(" ".join(paths))) - {module}


def test_no_module_imports_a_test_module() -> None:
    """Shared code belongs in ``tests/support``, or in a module or the conftest of its folder."""
    tests = Path(__file__).parent
    found = set()
    for path in tests.rglob("*.py"):
        module = ".".join(path.relative_to(tests.parent).with_suffix("").parts)
        if not path.relative_to(tests).as_posix().startswith(MAY_IMPORT_TESTS):
            named = named_test_modules(module, path.read_text(encoding="utf-8"))
            found |= {f"{module} imports {each}" for each in named}
    assert found == set()


@pytest.mark.parametrize(
    "code",
    [
        "from tests.unit.{} import name",
        "from tests.unit import (\n    other,\n    {},\n)",
        "from .{} import name",
        "from . import {}",
        "BACKEND = 'tests.unit.{}.Backend'",
    ],
)
def test_an_import_of_a_test_module_is_recognised(code: str) -> None:
    assert named_test_modules("tests.unit.importer", code.format("test_other"))
    assert not named_test_modules("tests.unit.importer", code.format("shared"))
