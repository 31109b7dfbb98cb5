"""Golden files: what each release wrote, in a folder named after it. Later releases must read it.

    log.jsonl          log entries, and what a state machine made of each (log.py, level_2.py)
    letters.json       a frame of each letter between nodes (letters.py)
    directory.tar.gz   the data directory of a node, and what the node had answered (life.py):
    facts.json
    backup.dkv         its keys, saved by `dkvctl snapshot save`
    export.jsonl       and by `dkvctl export`

Releases 0.1 and 0.2 have only the last two, because nothing else of them is promised. `python -m
tests.storage.golden` creates the files of this release.
"""

from pathlib import Path

RELEASES = Path(__file__).parent
