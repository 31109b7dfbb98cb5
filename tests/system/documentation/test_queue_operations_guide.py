"""Follows the guide to operating queues on a `dkv local` cluster."""

from pathlib import Path

from tests.support.processes.local import Local

# Ids, times, ages and hosts, with the padding of their columns.
_VARYING_TEXT = r"[0-9a-f-]{20,}-\w+|\S+Z|\b\d+[sm]\b|\S+ \(pid \d+\)| "


def test_queue_operations_guide(tmp_path: Path) -> None:
    local = Local(tmp_path)
    with local.terminal("operating-queues.md") as terminal:
        terminal.callback(lambda: local.process and local.stop())
        terminal.varying_text = _VARYING_TEXT
        local.start()
        terminal.run_until()
