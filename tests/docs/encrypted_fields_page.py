"""The examples of the guide to encrypted fields."""

from __future__ import annotations

import re
from pathlib import Path

PAGE = (Path(__file__).parents[2] / "docs/encryption.md").read_text(encoding="utf-8")


def example(path):
    return re.search(rf"```python\n# {path}\n(.*?)```", PAGE, re.DOTALL)[1]
