"""The progress bar of `dkvctl snapshot save`."""

from unittest.mock import Mock

from dkv.limits import MAX_SUB_REVISIONS
from dkv_cli.ctl.commands.snapshot import _parts


def test_progress_does_not_count_the_revisions_that_a_restore_has_skipped() -> None:
    jump = 10**14
    origin = {"cluster": b"", "index": 1, "revision": jump + 60, "compacted": 0}
    origin["gaps"] = [(41, jump)]
    first, *rest = [
        {"of": origin, "versions": [()], "next": revision * MAX_SUB_REVISIONS}
        for revision in (20, jump + 10, jump + 60)
    ]
    kv = Mock()
    kv.snapshot_part.side_effect = [*rest, {"versions": []}]
    bar = Mock()
    list(_parts(kv, first, bar))
    assert [call.args[1:] for call in bar.show.call_args_list] == [(20, 100), (50, 100), (100, 100)]
