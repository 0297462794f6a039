"""Find the names that the installed libraries lack, and report them in the checks and in the log.

Most commands run the checks, so a module is imported only if its source does not define a name.
"""

from __future__ import annotations

import re
import sys
from annotationlib import Format
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from inspect import isfunction, signature
from pathlib import Path
from typing import Final

from django.core import checks
from django.core.exceptions import ImproperlyConfigured

from django_outbox.foundation.libraries.loggers import lasting_logger
from django_outbox.foundation.libraries.names import Feature

logger = lasting_logger("django_outbox.libraries")

_ADVICE: Final = "Install the previous version of that library, or upgrade django_outbox."
#: The ways in which source code shows that it has a name.
_DEFINITIONS: Final = (
    "def {}(",
    "class {}(",
    "class {}:",
    "self.{} = ",
    "self.{}.",
    "    {} = ",
    " {}=None,",
    "\n{} = ",
    "\n{}: ",
    "\n    {},\n",
)
#: The features that this process has logged.
_logged: set[Feature] = set()


def check_features(features: Iterable[Feature]) -> list[checks.CheckMessage]:
    """Return a message for each feature that lacks a name."""
    return [
        checks.Error(problem, hint=_ADVICE, id="django_outbox.E251")
        if feature.is_essential
        else checks.Warning(problem, hint=_ADVICE, id="django_outbox.W250")
        for feature in features
        if (problem := _problem_of(feature))
    ]


@cache
def require(*features: Feature) -> None:
    """Raise ``ImproperlyConfigured`` with the library's version if one of the features lacks a name."""
    if problems := [problem for each in features if (problem := _problem_of(each))]:
        raise ImproperlyConfigured(" ".join([*problems, _ADVICE]))


def log_features(features: Iterable[Feature]) -> None:
    """Log each feature that lacks a name, even if it has failed before logging was configured."""
    for feature in features:
        _logged.discard(feature)
        log_if_broken(feature)


def log_if_broken(feature: Feature, error: Exception | None = None) -> None:
    """Log that the feature lacks a name, or else that it has raised ``error``, once per process."""
    if feature in _logged:
        return
    problem = _problem_of(feature)
    if error and not problem:  # For example, a function has other parameters.
        libraries = " or ".join(sorted({_library_of(each) for each in feature.names}))
        name = getattr(error, "name", None) or "A private API"
        problem = f"{name} of {libraries} raised {type(error).__name__}, so {feature.loss}."
    if problem:
        _logged.add(feature)
        logger.error("%s %s", problem, _ADVICE, extra={"event": "library_incompatible"})


def _problem_of(feature: Feature) -> str:
    found = [
        f"{_library_of(owner)} has no {owner.replace(':', '.')}.{name}"
        for owner, names in feature.names.items()
        for name in _missing(owner, names.split())
    ]
    return f"{', and '.join(found)}, so {feature.loss}." if found else ""


def _missing(path: str, names: list[str]) -> list[str]:
    """Return the names that a module or class lacks. A library that cannot be loaded lacks none."""
    module, _, class_name = path.partition(":")
    if module not in sys.modules:
        if not _folders_of(module):
            return []
        source = _source_of(module)
        if all(_defines(source, each) for each in (class_name, *names) if each):
            return []
    try:
        owner = import_module(module)
    except ModuleNotFoundError as error:
        return names if f"{module}.".startswith(f"{error.name}.") else []
    except Exception:  # It needs a driver or an app that the project does not have.
        return []
    if not class_name:
        return [each for each in names if not hasattr(owner, each)]
    if not hasattr(owner, class_name):
        return names
    if isfunction(found := getattr(owner, class_name)):
        parameters = signature(found, annotation_format=Format.FORWARDREF).parameters
        return [each for each in names if each not in parameters]
    return list(_missing_attributes(found, names))


def _missing_attributes(cls: type, names: list[str]) -> Iterator[str]:
    """Yield the names that neither the class nor, according to its source, its instances have."""
    absent = [each for each in names if not hasattr(cls, each)]
    if absent:
        source = "".join(_source_of(str(base.__module__)) for base in cls.__mro__)
        attributes = set(re.findall(r"self\.(\w+)\b(?!\()", source))
        # A library may be installed without its source.
        yield from (each for each in absent if source and each not in attributes)


def _defines(source: str, name: str) -> bool:
    return any(each.format(name) in source for each in _DEFINITIONS)


def _folders_of(module: str) -> list[str]:
    """Return the folders of the module's top-level package, without importing it."""
    package = module.partition(".")[0]
    if package in sys.modules:
        return list(getattr(sys.modules[package], "__path__", ()))
    with suppress(ImportError):
        if spec := find_spec(package):
            return list(spec.submodule_search_locations or ())
    return []


def _source_of(module: str) -> str:
    for folder in _folders_of(module):
        path = Path(folder, *module.split(".")[1:])
        for file in (path.with_suffix(".py"), path / "__init__.py"):
            with suppress(OSError):
                return file.read_text("utf-8", "replace")
    return ""


@cache
def _library_of(path: str) -> str:
    """Return the name and version of the distribution that a module or class belongs to."""
    from importlib import metadata

    package = path.partition(".")[0]
    with suppress(metadata.PackageNotFoundError):
        return f"{package} {metadata.version(package)}"
    for name in metadata.packages_distributions().get(package, ()):  # This is slow.
        return f"{name} {metadata.version(name)}"
    return package
