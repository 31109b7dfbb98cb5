"""The instructions that `dkvctl member add` prints."""

from dkv_cli.ctl.commands.member import format_start_instructions


def test_instructions_name_the_options_of_the_new_node() -> None:
    text = format_start_instructions("n4", "d:2380")
    assert "start it with an empty data directory" in text
    assert "and --name n4" in text
    assert "add --host d" in text
