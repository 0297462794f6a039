"""Deploy the shop in random ways, and compare it with its twin between all steps.

While a story follows the manual, nothing may be refused. If it skips a step, it sets ``may_refuse``.
Requests may then be refused, but never answered wrongly, and the refusal's advice must help.
"""

import re
import shutil
import sys
from collections import Counter
from contextlib import closing
from copy import copy
from dataclasses import replace
from decimal import Decimal
from itertools import count
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from tests.contract.model.lookups import shop
from tests.contract.model.lookups.shop import Index, Lookup, Process, Raised, Release
from tests.contract.model.lookups.twin import Failure, Twin, indexed

VALUES = {
    "email": [f"{name}@{host}.org" for name in ("ada", "Ada", "ben", "cem") for host in "xy"],
    "phone": ["12-34", "1234", "5634", "1278", "90", "-", "?", ""],
    "credit": [Decimal(text) for text in ("1", "1.0", "1.5", "20", "0")],
}
#: The definitions between which each index changes.
INDEXES = {
    "email": [Index("email"), Index("email", "casefold"), Index("email", "email")],
    "email__domain": [Index("email", part="domain")],
    "phone": [Index("phone"), Index("phone", "digits")],
    "phone__part": [Index("phone", "digits", "last:2"), Index("phone", "digits", "first:2")],
    "credit": [Index("credit")],
}
#: The seeds for CI. Between them, they convert a column, have a large table, and catch
#: the faults that ``plant.py`` plants.
SAMPLE = (0, 1, 2, 47)
#: The number of a row that no request deletes. The crowd stays too.
FOUNDER = 9_999
#: The numbers of the rows that make a table large, because a lookup decrypts at most 1,000 values.
CROWD = range(10_000, 11_020)
REFUSALS = {"SearchRefused", "UnknownKey", "KeyDisabled", "PlaintextFound"}
KEY_IDS = [f"{letter}{number}" for number in range(20) for letter in "ma"]


def terms(index):
    """Return what a lookup can search this index for."""
    values = VALUES[index.source]
    return [part for value in values if (part := indexed(index, value))] if index.part else values


def unique_paths(release):
    return {path for path, index in release.indexes.items() if index.is_unique}


class Sequence:
    def __init__(self, seed, counts):
        self.seed = seed
        self.random = Random(seed)
        self.counts = counts
        self.log = []
        self.twin = Twin()
        self.numbers = count(1)
        self.kids = iter(KEY_IDS[3:])
        self.is_large = seed % 4 == 3
        self.may_refuse = False
        #: The keys that have been disabled or removed, with their keyrings.
        self.withdrawn = {}
        #: The processes that serve requests. The last one has the newest release.
        self.processes = []
        keys = {"default": "m0", "index": "a0", "subjects": "m1"}
        self.release = Release(
            indexes={},
            keys={ring: {kid: "primary"} for ring, kid in keys.items()},
            personal=self.random.choice([None, "email", "phone"]),
        )
        every_key = dict.fromkeys(KEY_IDS, "retired") | {"unused": "primary"}
        self.observer = Process(
            replace(self.release, keys=dict.fromkeys(keys, every_key), conversion="ALLOW_PLAINTEXT")
        )

    def close(self):
        for process in [self.observer, *self.processes]:
            process.stop()

    def run(self):
        self.must(self.observer.call("start_again"))
        self.open_shop()
        for story in self.random.sample(STORIES, 3):
            self.log.append(f"--- {story.__name__}")
            self.counts[story.__name__] += 1
            story(self)
            if self.may_refuse:
                self.recover()

    # Requests.

    def must(self, answer):
        assert not isinstance(answer, Raised), answer.traceback

    def ask(self, process, *request):
        """Compare the answer and the table with the twin's, and return the refusal, if any."""
        refusal = self.judge(process, request, process.call(*request))
        if request[0] not in {"find", "count", "lock", "search", "is_unique"}:
            self.compare_tables()
        return refusal

    def judge(self, process, request, answer):
        age = "new" if process is self.processes[-1] else "old"
        self.log.append(f"{age} {request!r:.200} -> {answer!r:.400}")
        right, twin = self.twin.after(process.release, *request)
        kinds = answer.kinds if isinstance(answer, Raised) else []
        if REFUSALS.intersection(kinds):
            self.counts["refused"] += 1
            if self.is_lost_in_crowd(request):
                return None
            assert self.may_refuse, f"A false refusal.\n{answer.traceback}"
            return answer
        self.counts["answered in disorder" if self.may_refuse else "answered"] += 1
        if isinstance(right, Failure):
            self.counts[str(right)] += 1
            assert str(right) in kinds, f"The twin raises {right}."
        else:
            self.must(answer)
            assert answer == right, f"The twin answers {right!r:.200}."
        self.twin = twin
        return None

    def is_lost_in_crowd(self, request):
        """Return whether the request looks for a value without digits, among too many of them."""
        return self.is_large and re.search(r"'phone', .*'[-?]'", repr(request))

    def compare_tables(self, below=CROWD.start):
        stored, right = self.observer.call("table", below), self.twin.table(below)
        self.must(stored)
        for number in stored.keys() | right.keys():
            assert stored.get(number) == right.get(number), (
                f"Row {number} is {stored.get(number)}, and in the twin {right.get(number)}."
            )

    def values(self, without=None):
        names = [name for name in VALUES if name != without]
        names = self.random.sample(names, self.random.randint(1, 2))
        values = {name: self.random.choice([*VALUES[name], None]) for name in names}
        if values.get(self.release.personal) == "":  # It would leave an erased value as it is.
            values[self.release.personal] = None
        return values

    def lookup(self, release):
        path, index = self.random.choice(list(release.indexes.items()))
        values = terms(index)
        kinds = ["exact", "in"]
        if index.normaliser in {"casefold", "email"}:
            kinds.append("iexact")
        kind = self.random.choice(kinds)
        value = self.random.sample(values, 3) if kind == "in" else self.random.choice(values)
        return Lookup(path, kind, value, is_excluded=self.random.random() < 0.3)

    def request(self, release):
        choice = self.random.choice
        new, values = next(self.numbers), self.values()
        requests = [
            ("create", new, values),
            ("bulk_create", {new: values, next(self.numbers): self.values()}, choice([0, 1])),
            ("search", choice(["ada", "x.org"])),
        ]
        if release.indexes == self.twin.migrated.indexes:
            requests.append(("is_unique", new, values))
        if release.indexes:
            lookup = self.lookup(release)
            requests += [(name, lookup) for name in ("find", "find", "count", "lock", "visit")]
            if max(self.twin.after(release, "find", lookup)[0], default=0) < FOUNDER:
                requests.append(("delete", lookup))
            if lookup.path in VALUES:
                value = choice(VALUES[lookup.path])
                requests.append(("get_or_create", new, lookup.path, value))
                requests.append(("update_or_create", new, lookup.path, value, values))
        if numbers := list(self.twin.table(FOUNDER)):
            some = list({choice(numbers), choice(numbers)})
            requests.append(("save", some[0], values, choice([False, True])))
            requests.append(("update", some[: choice([1, 2])], self.values(release.personal)))
            requests.append(("bulk_update", some, values))
            if release.personal and self.random.random() < 0.5:
                requests.append(("erase", some[0]))
        request = choice(requests)
        return self.request(release) if self.is_beyond_promise(release, request) else request

    def is_beyond_promise(self, release, request):
        """Return whether the request meets one of the limits that the manual states for duplicates."""
        if request[0] == "bulk_create" and request[2] and release.conversion == "WRITE_PLAINTEXT":
            return True
        if unique_paths(release) >= unique_paths(self.twin.migrated):
            return False
        unchecked = copy(self.twin)
        unchecked.migrated = release
        return bool(unchecked.after(release, *request)[1].duplicates(self.twin.migrated.indexes))

    def some_requests(self, number):
        for _ in range(number if self.processes else 0):
            process = self.random.choice(self.processes)
            self.ask(process, *self.request(process.release))
            if self.random.random() < 0.05:
                self.log.append("Two minutes pass.")
                shop.clock.value += 120

    def traffic(self):
        self.some_requests(8)
        if len(self.processes) == 2:
            self.race(*self.random.sample(self.processes, 2))
        for process in self.processes:  # A lookup of nearly all values shows any row that is lost.
            for path, index in process.release.indexes.items():
                values = [each for each in terms(index) if each != "-"]
                self.ask(process, "find", Lookup(path, "in", values, self.random.random() < 0.5))

    def race(self, first, second):
        """Let a request meet another's open transaction. It must wait, and then see the result."""
        email = self.random.choice(VALUES["email"])
        indexes = [first.release.indexes, second.release.indexes]
        lookup = Lookup("email", "exact", email)
        owners = (
            all("email" in each for each in indexes)
            and self.twin.after(second.release, "find", lookup)[0]
        )
        if owners:
            requests = [("save", owners[0], {"visits": 7}, False), ("visit", lookup)]
        elif indexes[0] == indexes[1] and not self.release.conversion:
            requests = [("create", next(self.numbers), {"email": email}) for _ in range(2)]
        else:
            return
        self.log.append("These two run at the same time:")
        first.call("begin")
        self.judge(first, requests[0], first.call(*requests[0]))
        second.send(*requests[1])
        second.has_answered(0.03)
        self.must(first.call("commit"))
        self.judge(second, requests[1], second.answer())
        self.compare_tables()

    # Steps of an operator.

    def manage(self, *commands, requests=4):
        self.log.append(f"manage.py {', '.join(commands)}")
        process = Process(self.release)
        try:
            process.send("manage", *commands)
            self.must(process.answer(while_it_sleeps=lambda: self.some_requests(requests)))
        finally:
            process.stop()
        self.compare_tables(CROWD.stop)

    def change(self, **changes):
        self.log.append(f"The next release has {changes}.")
        self.release = replace(self.release, **changes)

    def set_keys(self, ring, states):
        """Change the states of some keys. None removes a key."""
        keys = {kid: state for kid, state in (self.release.keys[ring] | states).items() if state}
        self.change(keys=self.release.keys | {ring: keys})
        self.withdrawn |= {kid: ring for kid in states if states[kid] in {"disabled", None}}

    def keys_in(self, ring, state):
        return [kid for kid, each in self.release.keys[ring].items() if each == state]

    def migrate(self):
        if duplicates := self.twin.duplicates(self.release.indexes):
            self.must(self.observer.call("remove", duplicates))
            self.twin.remove(duplicates)
        self.twin.migrated = self.release
        self.manage("makemigrations shop --noinput", "migrate")

    def start(self):
        self.stop_old()
        self.log.append("A new process starts.")
        self.processes.append(Process(self.release))
        self.traffic()

    def stop_old(self):
        while len(self.processes) > 1:
            self.log.append("The old process stops.")
            self.processes.pop(0).stop()

    def deploy(self):
        self.start()
        self.stop_old()

    def reencrypt(self):
        self.manage("outbox_reencrypt --index")
        self.traffic()

    def recover(self):
        """Follow the advice of a refusal until it ends, and then put everything in order."""
        for _ in range(10):
            process = self.random.choice(self.processes)
            request = self.request(process.release)
            if refusal := self.ask(process, *request):
                self.follow_advice(refusal, request)
                break
        for kid in list(self.withdrawn):
            self.put_back(kid)
        self.restart()
        self.manage("outbox_reencrypt --index")
        self.may_refuse = False
        self.traffic()

    def follow_advice(self, refusal, request):
        for _ in range(5):  # Several keys may be missing.
            self.counts["advice followed"] += 1
            kid = re.search(r"key '(\w+)'", refusal.text)
            command = re.search(r"manage\.py (\w+( --\w+)*)", refusal.text)
            if kid and kid[1] in self.withdrawn:
                self.put_back(kid[1])
                self.restart()
            elif "ALLOW_PLAINTEXT" in refusal.text:
                self.change(conversion="ALLOW_PLAINTEXT")
                self.restart()
            elif len(self.processes) > 1:  # It may be the old release that is refused.
                self.stop_old()
            else:
                assert command, "The refusal has no advice."
                self.manage(command[1], requests=0)
            if not (refusal := self.ask(self.processes[-1], *request)):
                return
        raise AssertionError("The advice does not end the refusal.")

    def put_back(self, kid):
        self.set_keys(self.withdrawn.pop(kid), {kid: "retired"})

    def restart(self):
        self.processes.append(Process(self.release))
        self.stop_old()

    # Stories.

    def some_index(self, path):
        index = self.random.choice(INDEXES[path])
        has_equal_crowd = self.is_large and path in {"phone", "email__domain"}
        is_unique = not has_equal_crowd and self.random.random() < (0.8 if path == "email" else 0.2)
        return index._replace(is_unique=is_unique)

    def open_shop(self):
        is_converted = self.release.personal != "email" and self.random.random() < 0.4
        if is_converted:
            index = Index("email", "email", is_unique=True)
            self.change(indexes={"email": index}, conversion="WRITE_PLAINTEXT")
        else:
            paths = self.random.sample(list(INDEXES), 3)
            self.change(indexes={path: self.some_index(path) for path in paths})
        self.migrate()
        self.restart()
        if self.is_large:
            crowd = {n: {"email": f"{n}@crowd.net", "phone": "-", "credit": n} for n in CROWD}
            if self.release.personal:  # A key for each of them would take too long.
                crowd = {n: row | {self.release.personal: None} for n, row in crowd.items()}
            self.ask(self.processes[0], "bulk_create", crowd, False)
        self.some_requests(20)
        if is_converted:
            self.convert()

    def convert(self):
        self.change(conversion="ALLOW_PLAINTEXT")
        self.deploy()
        self.may_refuse = self.random.random() < 0.4
        if not self.may_refuse:
            self.manage("outbox_reencrypt shop.customer")
        self.change(conversion=None)
        self.migrate()
        self.deploy()
        if self.may_refuse:
            self.change(conversion="ALLOW_PLAINTEXT")
            self.recover()
            self.change(conversion=None)
            self.deploy()

    def rotate(self):
        ring = self.random.choice(["index", "index", "index", "default", "subjects"])
        [old], new = self.keys_in(ring, "primary"), next(self.kids)
        self.set_keys(ring, {new: "retired"})
        self.manage("migrate")
        self.deploy()
        self.set_keys(ring, {old: "retired", new: "primary"})
        self.deploy()
        self.reencrypt()
        state = self.random.choice(["disabled", None])
        self.set_keys(ring, dict.fromkeys(self.keys_in(ring, "retired"), state))
        self.withdrawn.clear()  # Nothing may need them again.
        self.deploy()

    def add_or_change_index(self):
        path = self.random.choice(list(INDEXES))
        old, new = self.release.indexes.get(path), self.some_index(path)
        # A process whose definition is outdated may be refused, and so may all on a large table.
        self.may_refuse = self.is_large or old is not None
        self.change(indexes=self.release.indexes | {path: new})
        self.migrate()
        self.deploy()
        if self.is_large:
            self.recover()
        self.may_refuse = False
        self.traffic()

    def remove_index(self, path=None):
        path = path or self.random.choice(list(INDEXES))
        self.change(indexes={k: index for k, index in self.release.indexes.items() if k != path})
        self.deploy()
        self.migrate()
        self.traffic()

    def change_decimal_places(self):
        self.remove_index("credit")
        self.change(decimal_places=self.release.decimal_places + 1)
        self.migrate()
        self.deploy()
        self.may_refuse = self.is_large
        self.change(indexes=self.release.indexes | {"credit": Index("credit")})
        self.migrate()
        self.deploy()

    def mishandle_keys(self):
        # If a column is empty, processes without a common key can each write its first value.
        if FOUNDER not in self.twin.rows:
            values = {"email": "founder@z.net", "phone": "777", "credit": 777}
            self.ask(self.processes[0], "create", FOUNDER, values)
        self.may_refuse = True
        ring = self.random.choice(["index", "index", "index", "default", "subjects"])
        for _ in range(self.random.randint(1, 2)):
            [old] = self.keys_in(ring, "primary")
            state = self.random.choice(["retired", "disabled", None])
            self.set_keys(ring, {old: state, next(self.kids): "primary"})
            self.start()
            if not self.withdrawn and self.random.random() < 0.5:
                self.reencrypt()


STORIES = [
    *[Sequence.rotate, Sequence.mishandle_keys, Sequence.add_or_change_index] * 2,
    Sequence.remove_index,
    Sequence.change_decimal_places,
]


def run_sequences(url, seeds):
    """Run a sequence for each seed, and return how often each kind of thing has happened."""
    counts = Counter()
    with TemporaryDirectory() as name:
        folder = Path(name)
        shop.set_up(url, folder)
        for seed in seeds:
            shutil.rmtree(folder / "journal", ignore_errors=True)
            for migration in folder.glob("shop/migrations/0*.py"):
                migration.unlink()
            with closing(Sequence(seed, counts)) as sequence:
                try:
                    sequence.run()
                except AssertionError as error:
                    steps = "\n".join(sequence.log)
                    raise AssertionError(f"With TEST_SEED={seed}: {error}\n\n{steps}") from None
    return counts


if __name__ == "__main__":
    print(dict(run_sequences(sys.argv[1], map(int, sys.argv[2:]))))
