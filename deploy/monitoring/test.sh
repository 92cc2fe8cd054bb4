#!/usr/bin/env bash
# Makes calls in a demo, and lets check.py ask a Prometheus all queries about it.
#
# In:    a running demo, as chaos-tests/beside-demo.sh provides it.
# Out:   what check.py prints, and its exit code.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

# Sidecars report their calls every few seconds.
for _ in {1..100}; do
  curl -sS -o /dev/null http://127.0.1.10:20001/
  sleep 0.1
done

# Only a denial that has refused calls gives this metric a series.
ursactl deny frontend backend >/dev/null
trap 'ursactl deny frontend backend --lift >/dev/null' EXIT
for _ in {1..600}; do
  curl -sS -o /dev/null http://127.0.1.10:20001/
  [[ $(curl -sS http://127.0.1.1:5680/metrics) != *'ursa_client_refused_on_purpose{'* ]] || break
  sleep 0.1
done

# Global nodes, zone control planes, zone ingresses and sidecars: chaos-tests/harness/src/mesh/topology.rs.
deploy/monitoring/check.py 127.0.{100.1,100.2,100.3,1.1,2.1,1.2,2.2,1.10,1.20,2.10}:5680
