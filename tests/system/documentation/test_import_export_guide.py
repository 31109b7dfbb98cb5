"""Follows the import and export guide on a `dkv local` cluster."""

from pathlib import Path

from tests.support.processes.local import Local


def test_import_and_export_guide(tmp_path: Path) -> None:
    local = Local(tmp_path)
    with local.terminal("operations/import-export.md") as terminal:
        terminal.callback(lambda: local.process and local.stop())
        terminal.varying_text = r"revision \d+"
        local.start()
        terminal.run_until("dkvctl --context old")
        # One cluster stands in for both.
        command, output = terminal.steps[0]
        terminal.steps[0] = (
            command.replace(" old ", " local ").replace(" new ", " local "),
            output,
        )
        terminal.run_until()
