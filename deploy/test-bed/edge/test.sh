#!/usr/bin/env bash
# Tests a gateway's login and external authorization in Chromium, against the OpenID provider `oidc-provider` and a real oauth2-proxy.
#
#   test.sh PROGRAMS ENVOY OUT        `make test-edge` calls it
#
# In:    PROGRAMS, the folder with zone-cp and dataplane. Needs chromium, node, npm, go and openssl.
# Out:   a line for each test; the logs of all programs in OUT. Exit 0 if nothing failed.
# Note:  all programs run in a network namespace of their own.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# shellcheck source=deploy/test-bed/clusters/lib.sh
source "$here/../clusters/lib.sh"
[ $# = 3 ] || usage
as_root "$@"
mkdir -p "$3"
programs=$(realpath "$1") envoy=$(realpath "$2") out=$(realpath "$3")

echo "Building oauth2-proxy. The first time this takes about 2 minutes on two cores."
go_for_tests -C "$here" build -o "$out/oauth2-proxy" github.com/oauth2-proxy/oauth2-proxy/v7
cp "$here"/package*.json "$here"/*.mjs "$out/"
cd "$out"
npm ci --silent --ignore-scripts
rm -rf run
mkdir run
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=ca -keyout run/ca.key -out run/ca.crt 2>/dev/null
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=test -CA run/ca.crt -CAkey run/ca.key -keyout run/tls.key -out run/tls.crt \
  -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1,DNS:shop.test,DNS:portal.test 2>/dev/null
PROGRAMS=$programs ENVOY=$envoy SSL_CERT_FILE=$out/run/ca.crt NODE_EXTRA_CA_CERTS=$out/run/ca.crt \
  unshare --net --pid --fork --kill-child --mount-proc sh -c 'ip link set lo up && exec node --test-reporter=spec edge.test.mjs'
