#!/bin/sh
# Usage: venv.sh PYTHON DIRECTORY
# Create a virtual environment. If PYTHON is empty, try /usr/bin/python3 and then those on PATH.
#
# The system Python is preferred because distributions build it with profile-guided optimisation.
# With a default pyenv build, nodes use 30 to 50 % more CPU per put.
#
# A minimal Debian or Ubuntu lacks the venv module. As root, this script installs it. Otherwise it
# prints the install command, unless another suitable Python exists.
set -eu
requested_python=$1 venv=$2
# The system Python of macOS is too old, and Homebrew may install only a name with a version.
candidates="/usr/bin/python3 python3 python3.15 python3.14 python3.13 python3.12 python3.11"

is_supported() { "$1" -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null; }
has_venv() { "$1" -c 'import ensurepip, venv' 2>/dev/null; }
venv_package() { "$1" -c 'import sys; print("python%d.%d-venv" % sys.version_info[:2])'; }
may_install() { [ "$(id -u)" -eq 0 ] && command -v apt-get >/dev/null; }
install_venv() {
    echo "Installing $(venv_package "$1") ..."
    apt-get update -qq || return 1
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq "$(venv_package "$1")" >/dev/null
}

interpreter=""
for python in ${requested_python:-$candidates}; do
    is_supported "$python" || continue
    if has_venv "$python" || { may_install && install_venv "$python" && has_venv "$python"; }; then
        interpreter=$python
        break
    fi
done
if [ -z "$interpreter" ]; then
    for python in ${requested_python:-$candidates}; do
        is_supported "$python" || continue
        echo "$python has no venv module. Install it, then run make again:" >&2
        echo "    sudo apt-get install $(venv_package "$python")" >&2
        exit 1
    done
    python=${requested_python:-python3}
    version=$("$python" -V 2>/dev/null || echo missing)
    echo "dkv requires Python 3.11 or newer, but $python is $version." >&2
    [ "$(uname)" != Darwin ] || echo "To install a newer one, run: brew install python" >&2
    echo "To use another interpreter, run: make PYTHON=/path/to/python3" >&2
    exit 1
fi
echo "Setting up $venv with $("$interpreter" -V) from $(command -v "$interpreter") (first run only) ..."
rm -rf "$venv"
"$interpreter" -m venv "$venv"
