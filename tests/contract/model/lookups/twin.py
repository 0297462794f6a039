"""The shop's table in plaintext, with the answers that ``Shop`` must give. It knows of no keys."""

from copy import copy

from tests.contract.model.lookups.shop import ERASED

NORMALISERS = {
    None: lambda value: value,
    "casefold": str.lower,
    "email": str.lower,
    "digits": lambda text: "".join(filter(str.isdigit, text)),
}
PARTS = {
    "domain": lambda text: text.partition("@")[2].lower(),
    "first:2": lambda text: text[:2],
    "last:2": lambda text: text[-2:],
}


class Failure(Exception):
    """The shop must raise the exception of this name."""


def indexed(index, value):
    """Return what the index compares of a value, or None if the value equals no other."""
    if value is None or value == ERASED:
        return None
    value = NORMALISERS[index.normaliser](value)
    return (PARTS[index.part](value) or None) if index.part else value


def matches(index, value, searched):
    if index.part or indexed(index, searched) != "":
        return indexed(index, value) == (searched if index.part else indexed(index, searched))
    return value == searched  # Such as "-", of which the normaliser leaves nothing.


class Twin:
    def __init__(self):
        self.rows = {}
        self.erased = frozenset()
        #: The release that has migrated the table, which decides what is unique.
        self.migrated = None
        #: The release that asks, which decides what a lookup compares.
        self._asking = None

    def after(self, release, name, *arguments):
        """Return the right answer to a request, and the twin as that request leaves it."""
        twin = copy(self)
        twin.rows = dict(self.rows)
        twin._asking = release
        try:
            return getattr(twin, name)(*arguments), twin
        except Failure as failure:
            return failure, self

    def duplicates(self, indexes):
        """Return the rows that have the same value as an earlier one, under a unique index."""
        seen, numbers = set(), []
        unique = [index for index in indexes.values() if index.is_unique]
        for number, row in self.rows.items():
            keys = {(index, indexed(index, row[index.source])) for index in unique}
            if keys & seen:
                numbers.append(number)
            else:
                seen |= {key for key in keys if key[1] is not None}
        return numbers

    def _write(self, rows):
        for number, values in rows.items():
            if number in self.erased and values.get(self.migrated.personal):
                raise Failure("SubjectErased")
            empty = {"visits": 0, "email": None, "phone": None, "credit": None}
            self.rows[number] = self.rows.get(number, empty) | values
        if self.duplicates(self.migrated.indexes):
            raise Failure("IntegrityError")

    def _get(self, name, value):
        index = self._asking.indexes[name]
        numbers = [number for number, row in self.rows.items() if matches(index, row[name], value)]
        if len(numbers) > 1:
            raise Failure("MultipleObjectsReturned")
        return numbers[0] if numbers else None

    def find(self, lookup):
        index = self._asking.indexes[lookup.path]
        searched = lookup.value if lookup.kind == "in" else [lookup.value]
        return sorted(
            number
            for number, row in self.rows.items()
            if any(matches(index, row[index.source], each) for each in searched)
            != lookup.is_excluded
        )

    lock = find

    def count(self, lookup):
        return len(self.find(lookup))

    def search(self, text):
        return sorted(n for n, row in self.rows.items() if text in (row["email"] or "").lower())

    def is_unique(self, number, values):
        _, twin = self.after(self._asking, "create", number, values)
        return number in twin.rows

    def table(self, below):
        return {number: row for number, row in self.rows.items() if number < below}

    def create(self, number, values):
        self._write({number: values})

    def save(self, number, values, is_partial):
        self._write({number: values})

    def get_or_create(self, number, name, value):
        return self.update_or_create(number, name, value, {})

    def update_or_create(self, number, name, value, values):
        if found := self._get(name, value):
            self._write({found: values})
            return found
        self._write({number: {name: value}})
        return number

    def update(self, numbers, values):
        self._write(dict.fromkeys(numbers, values))
        return len(numbers)

    def visit(self, lookup):
        numbers = self.find(lookup)
        self._write({number: {"visits": self.rows[number]["visits"] + 1} for number in numbers})
        return len(numbers)

    def bulk_create(self, rows, ignore_conflicts):
        if not ignore_conflicts:
            self._write(rows)
            return
        for number, values in rows.items():
            if self.is_unique(number, values):
                self.create(number, values)

    def bulk_update(self, numbers, values):
        self._write({min(numbers): values})
        return len(numbers)

    def delete(self, lookup):
        numbers = self.find(lookup)
        self.remove(numbers)
        return len(numbers)

    def remove(self, numbers):
        for number in numbers:
            del self.rows[number]

    def erase(self, number):
        self.erased |= {number}
        if self.rows[number][self.migrated.personal] is not None:
            self.rows[number] = self.rows[number] | {self.migrated.personal: ERASED}
