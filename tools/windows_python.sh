#!/bin/sh
# Install Python for Windows, with dkv and its test dependencies, into a directory.
# DIRECTORY/python then runs that interpreter under Wine. Used by `make windows-test`.
#
# Usage: windows_python.sh DIRECTORY PYTHON_VERSION UV
set -eu

fail() { echo "$1" >&2; exit 2; }
require() {
    command -v "$1" >/dev/null || fail "$1 is not installed; install it to test the Windows client on Linux"
}

require micromamba
# A search may also come back empty because the channel is unreachable, so look at all versions.
versions=$(micromamba search --json --platform win-64 --override-channels --channel conda-forge python |
    sed -n 's/^ *"version": "\([0-9.]*\)",*$/\1/p')
[ -n "$versions" ] || fail "cannot list conda-forge's versions of Python for Windows"
echo "$versions" | grep -q "^$2\." ||
    fail "conda-forge has no Python $2 for Windows, so no test has run under Wine"
require wine

mkdir -p "$1"
directory=$(cd "$1" && pwd)
prefix=$directory/prefix
packages=$prefix/Lib/site-packages

rm -rf "$prefix" "$directory/python"
micromamba create --quiet --yes --prefix "$prefix" --platform win-64 \
    --override-channels --channel conda-forge "python=$2"
# micromamba puts pip into lib/, which Wine would confuse with the standard library in Lib/.
rm -rf "${prefix:?}/lib"
# Without an activated environment, Python finds libraries only beside python.exe.
cp "$prefix"/Library/bin/*.dll "$prefix"
"$3" pip install --quiet --python-platform windows --python-version "$2" --target "$packages" \
    --requirement requirements/runtime.txt --requirement requirements/test.txt --editable .
# The editable installation lists Linux paths. Wine shows the root directory as drive Z.
sed -i 's|^/|Z:/|' "$packages"/*dkv*.pth

export WINEPREFIX="$directory/wine" WINEDEBUG=-all
wine winecfg -v win10

# Extensions written in Rust (cryptography, obstore, pyrage) import ProcessPrng from a library that
# Wine 8 lacks. Forward it to RtlGenRandom, which takes the same arguments.
if [ ! -e "$WINEPREFIX/drive_c/windows/system32/bcryptprimitives.dll" ]; then
    command -v x86_64-w64-mingw32-ld >/dev/null ||
        fail "this Wine lacks bcryptprimitives.dll; install binutils-mingw-w64-x86-64 to build it"
    echo "EXPORTS ProcessPrng = advapi32.SystemFunction036" >"$directory/forward.def"
    x86_64-w64-mingw32-ld --shared --entry 0 -o "$prefix/bcryptprimitives.dll" "$directory/forward.def"
fi

cat >"$directory/python" <<END
#!/bin/sh
unset PYTHONDONTWRITEBYTECODE
WINEPREFIX="$WINEPREFIX" WINEDEBUG=-all exec wine "$prefix/python.exe" "\$@"
END
chmod +x "$directory/python"
