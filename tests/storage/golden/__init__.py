"""Golden files: what each release wrote, in a folder named after it. Later releases must read it.

    log.jsonl          log entries, and what a state machine made of each (log.py, level_2.py)
    letters.json       a frame of each letter between nodes (letters.py)
    directory.tar.gz   the data directory of a node, and what the node had answered (life.py):
    facts.json
    backup.dkv         its keys, saved by `dkvctl snapshot save`
    export.jsonl       and by `dkvctl export`

Releases before 0.4 have only the files whose format is still read, or is refused with a remedy
(test_obsolete_formats.py). `python -m tests.storage.golden` creates the files of this release.
"""

from pathlib import Path

RELEASES = Path(__file__).parent
