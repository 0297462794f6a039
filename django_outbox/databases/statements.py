"""Tell from the text of SQL which tables it writes to, and whether MySQL or MariaDB would commit.

Comments and literals are never mistaken for keywords, and a text may have several statements. What a
procedure or a prepared statement does is not visible here.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final, NamedTuple


class MySQLServer(NamedTuple):
    """What decides which of its executable comments a server runs."""

    version: int
    """The version as these comments write it, such as 101119 for 10.11.19."""
    is_mariadb: bool

    def runs(self, *, is_for_mariadb: bool, since: int) -> bool:
        """Return whether the server runs the text of a comment that names this version."""
        if is_for_mariadb:
            return self.is_mariadb and since <= self.version
        is_for_newer_mysql = self.is_mariadb and 50700 <= since <= 99999
        return since <= self.version and not is_for_newer_mysql


_MYSQL_TOKEN: Final = re.compile(
    r"""
      /\*(?P<mariadb>M)?!(?P<since>\d{5,6})?(?P<executable>.*?)\*/
    | /\*.*?\*/ | (?:--(?=\s|$)|\#)[^\n]*
    | (?P<token> '(?:[^'\\]|\\.|'')*+' | "(?:[^"\\]|\\.|"")*+" | `(?:[^`]|``)*+` | [\w$@]+ | :?= | \S )
    """,
    re.DOTALL | re.VERBOSE,
)
_STANDARD_TOKEN: Final = re.compile(
    r"""
      /\*.*?\*/ | --[^\n]*
    | (?P<token> [eE]'(?:[^'\\]|\\.|'')*+' | '(?:[^']|'')*+' | "(?:[^"]|"")*+"
      | (?P<tag>\$(?:[^\W\d]\w*)?\$).*?(?P=tag) | [\w$]+ | \S )
    """,
    re.DOTALL | re.VERBOSE,
)


def _tokens(sql: str, mysql: MySQLServer | None) -> Iterator[str]:
    for found in (_MYSQL_TOKEN if mysql else _STANDARD_TOKEN).finditer(sql):
        if found["token"]:
            yield found["token"]
        elif mysql and found["executable"]:
            since = int(found["since"] or 0)
            if mysql.runs(is_for_mariadb=bool(found["mariadb"]), since=since):
                yield from _tokens(found["executable"], mysql)


def _statements(sql: str, mysql: MySQLServer | None) -> Iterator[list[str]]:
    """Yield the tokens of each statement in upper case, without what only surrounds it."""
    words: list[str] = []
    for token in (*_tokens(sql, mysql), ";"):
        if token != ";":  # noqa: S105 - not a password
            words.append(token.upper())
        if words == ["BEGIN", "NOT", "ATOMIC"] or (
            words[:2] == ["SET", "STATEMENT"] and words[-1] == "FOR"
        ):
            words = []
        elif words and token == ";":  # noqa: S105 - not a password
            yield words
            words = []


# Statements that change the session.

_SESSION_SETTING: Final = re.compile(
    r"""
      (?:^|;) (?: \s | --[^\n]*\n | /\*[^*]*\*/ )*+ SET \s+ (?!(?:LOCAL|TRANSACTION|CONSTRAINTS)\b)
    | \bset_config \s* \( (?: [^()] | \([^()]*\) )* , \s* false \s* \)
    """,
    re.IGNORECASE | re.VERBOSE,
)


def changes_session(sql: str) -> bool:
    """Return whether PostgreSQL may keep a setting of the SQL after the commit. A literal can mislead this."""
    may_set = not sql.startswith(_ORDINARY) or ";" in sql or "set_config" in sql.lower()
    return may_set and _SESSION_SETTING.search(sql) is not None


# Statements that commit.

#: Most statements are the ORM's, and need no further reading unless they are several.
_ORDINARY: Final = ("SELECT ", "INSERT ", "UPDATE ", "DELETE ", "SAVEPOINT ", "RELEASE ")
#: Matches the first words of a statement that commits.
_COMMITS: Final = re.compile(
    r"""
    (?: ALTER | BACKUP | CHANGE | COMMIT | FLUSH | GRANT | INSTALL | LOCK | OPTIMIZE | RENAME | REPAIR
      | REVOKE | START | STOP | TRUNCATE | UNINSTALL
      | BEGIN (?=(?:\ WORK)?$)
      | CREATE (?!(?:\ OR\ REPLACE)?\ TEMPORARY\ TABLE)
      | DROP (?!\ TEMPORARY|\ PREPARE)
      | RESET (?!\ PERSIST)
      | ANALYZE (?=\ (?:LOCAL|NO_WRITE_TO_BINLOG|TABLES?)\b)
      | CHECK (?=\ (?:TABLES?|VIEW)\b)
      | SET\ PASSWORD | SET\ DEFAULT\ ROLE
    )\b
    """,
    re.VERBOSE,
)


def committing_keyword(sql: str, mysql: MySQLServer) -> str:
    """Return the keyword of the first statement that would commit the open transaction, or ""."""
    if sql.startswith(_ORDINARY) and ";" not in sql:
        return ""
    for words in _statements(sql, mysql):
        if found := _COMMITS.match(" ".join(words[:5])):
            return found[0]
        if words[0] == "SET" and _turns_autocommit_on(words):
            return "SET autocommit"
        is_literal = words[:2] == ["EXECUTE", "IMMEDIATE"] and words[-1][0] in "'\""
        if is_literal and (keyword := committing_keyword(words[2][1:-1], mysql)):
            return keyword
    return ""


def _turns_autocommit_on(words: list[str]) -> bool:
    for position in range(1, len(words) - 2):
        name, operator, value = words[position : position + 3]
        is_setting = name.removeprefix("@@") == "AUTOCOMMIT" and operator in ("=", ":=")
        is_global = not {"GLOBAL", "@@GLOBAL"}.isdisjoint(words[max(position - 2, 0) : position])
        if is_setting and not is_global and value.strip("'\"") in ("1", "ON", "TRUE", "DEFAULT"):
            return True
    return False


# Statements that write.

_WRITES: Final = frozenset({"INSERT", "UPDATE", "DELETE", "MERGE", "REPLACE", "TRUNCATE"})
#: The words that can come between such a keyword and its table.
_BEFORE_TABLE: Final = frozenset(
    {"INTO", "FROM", "TABLE", "ONLY", "IGNORE", "OR", "REPLACE", "LOW_PRIORITY", "QUICK"}
)
_CREATES_TEMPORARY: Final = re.compile(
    r"CREATE (?:OR REPLACE |LOCAL )?TEMP(?:ORARY)? TABLE (?:IF NOT EXISTS )?"
)


def written_tables(sql: str, mysql: MySQLServer | None) -> Iterator[str]:
    """Yield the name of the first table that each statement or common table expression changes.

    Temporary tables that the same text creates are left out.
    """
    if sql.startswith("SELECT ") and ";" not in sql:
        return
    temporary = set()
    for words in _statements(sql, mysql):
        if found := _CREATES_TEMPORARY.match(" ".join(words[:8])):
            temporary.add(_first_table(words[found[0].count(" ") :]))
        for table in _written_by(words):
            if table not in temporary:
                yield _as_written(table, sql, mysql)


def _as_written(table: str, sql: str, mysql: MySQLServer | None) -> str:
    """Return the name in the case that ``sql`` gives it, which matters to MySQL."""
    names = (token.strip('"`') for token in _tokens(sql, mysql))
    return next((name for name in names if name.upper() == table), table)


def _written_by(words: list[str]) -> Iterator[str]:
    if words[0] in _WRITES or (words[0] == "COPY" and "FROM" in words and words[1] != "("):
        yield _first_table(words[1:])
    elif words[0] == "WITH":
        for position, word in enumerate(words[1:-1], start=1):
            # FOR UPDATE has no bracket before it, and the function REPLACE() has one after it.
            begins = words[position - 1] in ("(", ")") and words[position + 1] not in "(),"
            if word in _WRITES and begins:
                yield _first_table(words[position + 1 :])


def _first_table(words: list[str]) -> str:
    names = [word for word in words[:8] if word not in _BEFORE_TABLE]
    while names[1:2] == ["."]:  # The name of a schema comes first.
        names = names[2:]
    return names[0].strip('"`') if names else ""
