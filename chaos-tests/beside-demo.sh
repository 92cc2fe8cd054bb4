#!/usr/bin/env bash
# Starts a demo, runs scripts beside it in turn, and stops it.
#
#   beside-demo.sh PROGRAMS ENVOY OUT SCRIPT...
#
# In:    the folder of the built programs, the Envoy binary, a folder for data and logs. No other demo may run.
#        The scripts find the programs on the PATH, and the demo's data in $DEMO.
# Out:   what the scripts print. Exit 0 only if all of them passed.
set -euo pipefail
programs=$(readlink -f "$1") envoy=$2 out=$3
cd "$(dirname "${BASH_SOURCE[0]}")/.."
mkdir -p "$out"
log=$out/demo.log
: >"$log"

"$programs/demo" --envoy "$envoy" --out "$out" --slack 10 >"$log" 2>&1 </dev/null &
demo=$!
trap 'kill -INT "$demo" 2>/dev/null; wait "$demo" || true' EXIT
until grep -q '^The mesh is up' "$log"; do
  kill -0 "$demo" 2>/dev/null || { cat "$log"; echo "failed: the demo has ended"; exit 1; }
  sleep 0.5
done
# shellcheck source=/dev/null # The demo writes it.
source "$out/env"
status=0
for script in "${@:4}"; do "$script" || status=1; done
exit "$status"
