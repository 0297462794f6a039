"""Values that other encryption libraries really wrote, with the settings that they used."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

LIBRARIES: dict[str, Any] = {
    path.stem: json.loads(path.read_text("utf-8"))
    for path in sorted((Path(__file__).parents[1] / "vectors/other-libraries").glob("*.json"))
}
