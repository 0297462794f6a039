"""The docstrings of the packages, and the tours in docs/internals/tours.md, name only code that exists."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PACKAGE = ROOT / "django_outbox"

#: The words in package docstrings that look like the name of a module, but are something else.
NOT_MODULES = {
    *("baggage", "traceparent"),  # headers
    *("create", "process", "send"),  # spans
    *("previously", "subject"),  # options of a field
    *("django_outbox_encryption", "django_outbox_webhooks"),  # app labels
    *("consumers.py", "migrate", "pre_migrate", "prometheus_client"),  # code of others
}


def named_modules(docstring: str) -> set[str]:
    """Return the names such as ``keys.keyrings``, and the paths such as relay/loop.py."""
    names = re.findall(r"``([a-z][a-z_.]*)``", docstring)
    paths = re.findall(r"[\w/]+\.py\b", docstring)
    return {*names, *paths} - NOT_MODULES


def module_exists(name: str, package: Path) -> bool:
    path = name.removesuffix(".py").replace(".", "/")
    return any(
        (folder / f"{path}.py").is_file() or (folder / path / "__init__.py").is_file()
        for folder in (package, PACKAGE)
    )


def definitions(path: Path) -> set[str]:
    """Return a module's functions and classes, and its methods with and without their class."""
    names = set()
    for node in ast.parse(path.read_text("utf-8")).body:
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            names.add(node.name)
        if isinstance(node, ast.ClassDef):
            for method in node.body:
                if isinstance(method, ast.FunctionDef):
                    names |= {method.name, f"{node.name}.{method.name}"}
    return names


def test_every_module_that_a_package_docstring_names_exists() -> None:
    missing = [
        f"{path.relative_to(PACKAGE)} names {name}"
        for path in PACKAGE.rglob("__init__.py")
        for name in named_modules(ast.get_docstring(ast.parse(path.read_text("utf-8"))) or "")
        if not module_exists(name, path.parent)
    ]
    assert missing == []


@pytest.mark.parametrize("text", ["Read ``keyrings``.", "Read keyrings.py."])
def test_the_old_name_of_a_moved_module_is_detected(text: str) -> None:
    [name] = named_modules(text)
    assert not module_exists(name, PACKAGE / "encryption")


def test_every_function_at_which_a_tour_starts_exists() -> None:
    text = (ROOT / "docs/internals/tours.md").read_text("utf-8")
    starts = re.findall(r"\| `([\w/]+\.py)`: ([^|]+)\|", text)
    missing = [
        f"{path}: {name}"
        for path, cell in starts
        for name in re.findall(r"`([\w.]+)`", cell)
        if name not in definitions(PACKAGE / path)
    ]
    assert starts
    assert missing == []
