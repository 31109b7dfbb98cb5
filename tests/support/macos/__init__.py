"""Simulates on Linux what Python can see of macOS. `make macos-test` uses it.

The simulation is a virtual environment that shares this one's packages, and imports `simulation` at
startup. It thus reaches every Python process of a test, whatever its environment variables.
"""

import shutil
import site
import venv
from pathlib import Path

from tests.support.host.privileges import drop_capabilities


def create_environment(directory: Path) -> Path:
    """Create the virtual environment, and return its interpreter."""
    drop_capabilities()  # Inside the simulation, the calls for this are missing.
    venv.create(directory, symlinks=True)
    python = directory / "bin/python"
    [packages] = directory.glob("lib/*/site-packages")
    shutil.copy(Path(__file__).with_name("simulation.py"), packages / "macos_simulation.py")
    lines = ["import macos_simulation; macos_simulation.install()"]
    lines += [f"import site; site.addsitedir({path!r})" for path in site.getsitepackages()]
    (packages / "macos.pth").write_text("\n".join(lines))
    for name, module in (("dkv", "dkv_cli.node.main"), ("dkvctl", "dkv_cli.ctl.main")):
        script = python.with_name(name)
        script.write_text(f"#!{python}\nfrom {module} import main\nraise SystemExit(main())\n")
        script.chmod(0o755)
    return python
