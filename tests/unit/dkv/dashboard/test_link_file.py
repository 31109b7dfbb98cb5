"""With --link-file, the dashboard's secret is in no output."""

from pathlib import Path

import pytest

from dkv.dashboard.auth import Auth
from dkv.dashboard.server import Orders, login_link
from dkv.ids import Address
from dkv_cli.ctl.commands.dashboard import _announce


def test_the_link_goes_only_to_a_private_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "link"
    path.write_text("of the last start")
    auth = Auth("", ())
    address = Address("", 8080)
    _announce(Orders(address, "", (), False, path), login_link(address, auth))
    assert path.read_text() == f"http://localhost:8080/?secret={auth.secret}\n"
    assert path.stat().st_mode & 0o777 == 0o600
    assert auth.secret not in "".join(capsys.readouterr())
