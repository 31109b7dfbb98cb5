#!/bin/sh
# The README shows the examples as they are, and they do what it says. Run by ../../with_cluster.sh.
#
#   readme.sh FOLDER      where example/ was built
set -eu
here=$(dirname "$0")/..
built=$1
dkvctl=$here/../../.venv/bin/dkvctl

# expect PATTERN: the next line of stdin matches it.
expect() {
  read -r line || line="(the end)"
  case $line in $1) ;; *) echo "expected '$1', not '$line'" >&2; exit 1 ;; esac
}

for example in report leader; do
  case $(cat "$here/README.md") in
    *"$(cat "$here/example/$example.cpp")"*) ;;
    *) echo "README.md does not show example/$example.cpp as it is" >&2; exit 1 ;;
  esac
done

"$built/report" "$DKV_BUNDLE" | expect 'reports/today = done'

rm -f "$built/a" "$built/b"
mkfifo "$built/a" "$built/b"
"$built/leader" "$DKV_BUNDLE" a >"$built/a" &
candidates=$!
trap 'kill $candidates' EXIT
exec 4<"$built/a"
expect 'leading with token *' <&4
"$built/leader" "$DKV_BUNDLE" b >"$built/b" &
candidates="$candidates $!"
exec 5<"$built/b"
expect 'a leads' <&5
"$dkvctl" --bundle "$DKV_BUNDLE" delete --prefix scheduler/ --yes >/dev/null
expect 'lost the leadership: Its key was deleted*' <&4
echo "the README's programs work"
