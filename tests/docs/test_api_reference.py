"""Each part of the API reference opens with a usage example that fits the code."""

import ast
import inspect
import re

from tests.support.offenders import check_each
from tests.support.pages import DOCS, section

PAGE = "reference/api.md"
PARTS = re.findall(r"^## (.+)$", (DOCS / PAGE).read_text("utf-8"), re.MULTILINE)


def test_a_part_opens_with_an_import_and_a_call_that_fits_the_signature():
    def check(part):
        example = re.match(
            r"\n```python\n(from django_outbox.*?)```", section(PAGE, part), re.DOTALL
        )
        assert example
        compile(example[1], PAGE, "exec")
        imported = {}
        exec(example[1].partition("\n")[0], imported)
        calls = {
            node: imported[node.func.id]
            for node in ast.walk(ast.parse(example[1]))
            if isinstance(node, ast.Call) and getattr(node.func, "id", "") in imported
        }
        for call, function in calls.items():
            keywords = {each.arg: each.value for each in call.keywords}
            inspect.signature(function).bind(*call.args, **keywords)
        if not calls:  # The example calls a method, which must exist.
            assert callable(eval(example[1].splitlines()[-1].removesuffix("()"), imported))

    check_each(check, PARTS)
