#!/usr/bin/env bash
# Starts a demo, makes calls in it, and lets check.py ask a Prometheus all queries about it.
#
#   test.sh PROGRAMS ENVOY OUT
#
# In:    the folder of the built programs, the Envoy binary, a folder for data and logs. No other demo may run.
# Out:   what check.py prints, and its exit code.
set -euo pipefail
programs=$(readlink -f "$1") envoy=$2 out=$3
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
mkdir -p "$out"
log=$out/demo.log

"$programs/demo" --envoy "$envoy" --out "$out" --slack 10 >"$log" 2>&1 </dev/null &
demo=$!
trap 'kill -INT "$demo" 2>/dev/null; wait "$demo" || true' EXIT
until grep -q '^The mesh is up' "$log"; do
  kill -0 "$demo" 2>/dev/null || { cat "$log"; echo "failed: the demo has ended"; exit 1; }
  sleep 0.5
done
# Sidecars report their calls every few seconds.
for _ in {1..100}; do
  curl -sS -o /dev/null http://127.0.1.10:20001/
  sleep 0.1
done

# Global nodes, zone control planes, zone ingresses and sidecars: chaos-tests/harness/src/mesh/topology.rs.
deploy/monitoring/check.py 127.0.{100.1,100.2,100.3,1.1,2.1,1.2,2.2,1.10,1.20,2.10}:5680
