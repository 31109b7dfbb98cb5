#!/bin/sh
# Checks that the README matches the example sources and that the examples work. Run it through
# with_cluster.sh.
#
#   readme.sh BUILD_DIR      the directory in which example/ was built
set -eu
source_dir=$(dirname "$0")/..
build_dir=$1
dkvctl=$source_dir/../../.venv/bin/dkvctl

# expect PATTERN: fails unless the next line of stdin matches PATTERN.
expect() {
  read -r line || line="(end of output)"
  case $line in $1) ;; *) echo "expected '$1', got '$line'" >&2; exit 1 ;; esac
}

for example in report leader; do
  case $(cat "$source_dir/README.md") in
    *"$(cat "$source_dir/example/$example.cpp")"*) ;;
    *) echo "README.md is out of sync with example/$example.cpp" >&2; exit 1 ;;
  esac
done

"$build_dir/report" "$DKV_BUNDLE" | expect 'reports/today = done'

rm -f "$build_dir/a" "$build_dir/b"
mkfifo "$build_dir/a" "$build_dir/b"
"$build_dir/leader" "$DKV_BUNDLE" a >"$build_dir/a" &
candidates=$!
trap 'kill $candidates' EXIT
exec 4<"$build_dir/a"
expect 'leading with token *' <&4
"$build_dir/leader" "$DKV_BUNDLE" b >"$build_dir/b" &
candidates="$candidates $!"
exec 5<"$build_dir/b"
expect 'a is the leader' <&5
"$dkvctl" --bundle "$DKV_BUNDLE" delete --prefix scheduler/ --yes >/dev/null
expect "lost leadership: the lock's key was deleted*" <&4
echo "README examples passed"
