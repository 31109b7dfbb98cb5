"""Records a CA's directory, a bundle and contexts."""

import os
from pathlib import Path

from tests.support.compatibility.user_files.recording import archive, dkvctl, node

PASSPHRASE = "sample passphrase"
LONGEST = "--days=3650"
ENDPOINT = "n1.example:3000"


def record_credentials(output: Path) -> None:
    """Record a CA's directory, a bundle and two contexts, which refer to the files in /sample."""
    os.environ["XDG_CONFIG_HOME"] = os.path.abspath("config")
    dkvctl("certs", "init", LONGEST)
    dkvctl("certs", "cluster", "n1", LONGEST)
    dkvctl("certs", "client", "locked", "--lock", LONGEST, stdin=f"{PASSPHRASE}\n" * 2)
    dkvctl("certs", "client", "gone", LONGEST)
    dkvctl("certs", "etcd", "admin", "--node=n1", "--host=n1.example", LONGEST)
    with node("--certs=certs") as endpoint:
        dkvctl("--certs=certs", f"--endpoint={endpoint}", "--timeout=30s", "put", "ready", "1")
        dkvctl("--certs=certs", f"--endpoint={endpoint}", "certs", "revoke", "gone")
    dkvctl("certs", "client", "web", "--bundle=web.dkvkey", f"--endpoint={ENDPOINT}", LONGEST)
    dkvctl("context", "save", "web", "--bundle=web.dkvkey")
    dkvctl("context", "save", "admin", "--certs=certs", f"--endpoint={ENDPOINT}")
    dkvctl("context", "use", "admin")
    for file in Path("config/dkv/contexts").iterdir():
        file.write_text(file.read_text().replace(os.getcwd(), "/sample"))
    archive(output / "credentials.tar.gz", "certs", "config", "web.dkvkey")


def record_rotation(output: Path) -> None:
    """Record a CA's directory after the first step of a rotation."""
    dkvctl("certs", "init", LONGEST)
    dkvctl("certs", "cluster", "n1", LONGEST)
    dkvctl("certs", "rotate", "start", "--force")
    archive(output / "rotation.tar.gz", "certs")
