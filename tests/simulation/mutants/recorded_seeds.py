"""Reads and writes seeds.json, which has the seed at which the search for each mutant starts.

The file only saves time. It omits the mutants that seed 1 detects.
"""

import json
from pathlib import Path

from tests.simulation.mutants.catalogue import BY_NAME

_PATH = Path(__file__).parent / "seeds.json"


def read_seeds() -> dict[str, int]:
    """Return the first seed to try for every mutant, by name."""
    recorded = json.loads(_PATH.read_text())
    return {name: recorded.get(name, 1) for name in BY_NAME}


def record_seeds(seeds: dict[str, int]) -> None:
    """Update the seeds of these mutants, and keep the others."""
    recorded = {name: seed for name, seed in (read_seeds() | seeds).items() if seed != 1}
    _PATH.write_text(json.dumps(recorded, indent=2, sort_keys=True) + "\n")
