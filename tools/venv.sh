#!/bin/sh
# Usage: venv.sh PYTHON DIRECTORY
# Create a virtual environment, or replace it. If PYTHON is empty, look for the version in
# .python-version. If that is missing, micromamba installs it into build/python.
set -eu
python=$1 venv=$2
read -r version <.python-version

# Run it, because pyenv puts a name on the PATH even for a version that is not selected.
is_supported() {
    "$1" -c "import sys; sys.exit(sys.version_info < (${version%.*}, ${version#*.}))" 2>/dev/null
}
has_venv() { "$1" -c 'import ensurepip' 2>/dev/null; }
fail() { printf '%s\n' "$@" >&2; exit 1; }

if [ -n "$python" ]; then
    is_supported "$python" || fail "dkv needs Python $version, and PYTHON=$python is older or missing."
else
    # uv installs into ~/.local/bin, which only a new shell may have on its PATH.
    for python in "python$version" python3 "${HOME:-}/.local/bin/python$version" "$PWD/build/python/bin/python"; do
        if is_supported "$python"; then break; fi
    done
fi
if ! is_supported "$python"; then
    install="curl -LsSf https://astral.sh/uv/install.sh | sh && ~/.local/bin/uv python install $version"
    command -v micromamba >/dev/null ||
        fail "dkv needs Python $version. Install it with this command, then run make again:" "    $install"
    echo "Installing Python $version into build/python ..."
    rm -rf build/python
    micromamba create --yes --quiet --prefix "$PWD/build/python" \
        --override-channels --channel conda-forge "python=$version"
fi
# Debian and Ubuntu have the venv module in a package of its own.
if ! has_venv "$python" && [ "$(id -u)" -eq 0 ] && command -v apt-get >/dev/null; then
    echo "Installing python$version-venv ..."
    apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq "python$version-venv" >/dev/null || true
fi
has_venv "$python" || fail "$python has no venv module. Install it, then run make again:" \
    "    sudo apt-get install python$version-venv"

# The interpreter may be that of the environment that is about to be deleted.
python=$("$python" -c 'import os, sys; print(os.path.realpath(sys.executable))')
echo "Setting up $venv with $("$python" -V) from $python ..."
"$python" -m venv --clear "$venv"
