#!/usr/bin/env bash
# Compares the speed of two commits: runs them in turns on this machine, and prints the ratios as
# Markdown.
#
#   scripts/perf.sh OLD NEW [OPTION OF trunkline-bench compare...]
#
# OLD and NEW are commits. NEW may be `.` for the working tree. The default option is `--quick`
# (some three minutes). Ratios above 1 favour NEW. The load generator is always that of the working
# tree.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

if [ $# -lt 2 ]; then
  echo "usage: scripts/perf.sh OLD NEW [OPTION OF trunkline-bench compare...]" >&2
  exit 2
fi
old=$1
new=$2
shift 2
[ $# -gt 0 ] || set -- --quick
work=$PWD/target/perf
mkdir -p "$work"

release=${CARGO_TARGET_DIR:-target}/release
old_binary=$(scripts/ci/build-commit "$old")
cargo build --quiet --release --locked --bin trunkline --bin trunkline-bench
new_binary=$release/trunkline
[ "$new" = . ] || new_binary=$(scripts/ci/build-commit "$new")

result=$work/commits.json
rm -f "$result"
status=0
"$release/trunkline-bench" compare --trunkline "$new_binary" --baseline "$old_binary" --json "$result" "$@" >&2 || status=$?
"$release/trunkline-bench" report "$result"
exit "$status"
