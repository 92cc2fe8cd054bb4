#!/usr/bin/env bash
# Generates a Python client from /openapi.json with openapi-python-client, and uses it. A warning of the generator is a failure.
#
# In:    a running demo, as chaos-tests/beside-demo.sh provides it.
# Out:   what generated_client.py prints, and its exit code. The client stays in $DEMO/generated.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
source .ci/lib.sh
.ci/tools openapi-python-client
tools=$(dirname "$(readlink -f "$CACHE/tools/bin/openapi-python-client")") out=$DEMO/generated
mkdir -p "$out"
curl -fsS --cacert "$DEMO/pki/ca/ca.crt" -H "authorization: Bearer $(cat "$DEMO/global-1/admin-user-token")" -o "$out/openapi.json" https://127.0.100.1:5682/openapi.json
# The hooks only format the code.
echo 'post_hooks: []' >"$out/config.yaml"
"$tools/openapi-python-client" generate --path "$out/openapi.json" --config "$out/config.yaml" --meta none \
  --output-path "$out/ursa_client" --overwrite --fail-on-warning
PYTHONPATH=$out "$tools/python" chaos-tests/api/generated_client.py
