"""Reads and writes detections.json: the seed that detects each mutant, and the expected failure.

A mutant is a deliberate bug, made of edits to the source, that a simulation must detect.
"""

import json
from pathlib import Path
from typing import NamedTuple

PATH = Path(__file__).parent / "detections.json"


class Detection(NamedTuple):
    """A random seed with which a mutant fails, and how it fails, as "EXCEPTION in FUNCTION"."""

    seed: int
    reason: str


def read_detections() -> dict[str, Detection]:
    return {name: Detection(**fields) for name, fields in json.loads(PATH.read_text()).items()}


def write_detections(detections: dict[str, Detection]) -> None:
    PATH.write_text(as_text(detections))


def as_text(detections: dict[str, Detection]) -> str:
    """Format the file with one line per mutant."""
    lines = [f' "{name}": {json.dumps(detections[name]._asdict())}' for name in sorted(detections)]
    return "{\n" + ",\n".join(lines) + "\n}\n"
