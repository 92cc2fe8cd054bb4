#!/usr/bin/env bash
# Joins two Kubernetes clusters in one mesh, and checks that Pods of one call services of the other by name, that one stands in for the other,
# that an upgrade of a zone loses no call, and that a zone without a load balancer is called through a relay.
#
#   KUBECONFIGS="one two" check-zones.sh [OUT]        `make kube-check-zones` calls it
#
# In:    what two-zones.sh needs.
# Out:   one line for each check, and a count. Exit 0 if nothing failed.
set -euo pipefail
out=${1:-target/kube-check-zones}
source "$(dirname "${BASH_SOURCE[0]}")/two-zones.sh"

# Whether the Envoy of the client's Pod says a word, when it is asked through the global.
envoy_says() { get "dataplanes/$(get 'dataplanes?name=client' | grep -o '"name":"client[^"]*"' | head -n 1 | cut -d'"' -f4)/clusters" | grep -q "$1"; }
# call NAME [TIMES]: how many calls of the client in the first cluster fail.
call() { kubectl -n "$shop" exec client -c client -- sh -c "n=0; for i in \$(seq ${2:-1}); do wget -q -O- http://$1/ >/dev/null 2>&1 || n=\$((n+1)); done; echo \$n"; }
calls() { [ "$(call "$1")" = 0 ]; }

put meshmultizoneservices/web '{"type":"MeshMultiZoneService","mesh":"default","name":"web","spec":{
  "selector":{"meshService":{"matchLabels":{"kuma.io/display-name":"web"}}},"ports":[{"port":80,"appProtocol":"http"}]}}' >/dev/null
global_timeout from-git 7s >/dev/null

for at in "$first" "$second"; do
  web "$([ "$at" = "$first" ] && echo east || echo west)" | KUBECONFIG=$at kubectl -n "$shop" apply -f - >/dev/null
done
client
check "the client is ready" kubectl -n "$shop" wait --for=condition=Ready pod/client --timeout 5s
check "a global object of the first cluster is in all zones" kubectl -n "$zone" wait --for condition=InAllZones meshtimeout/from-git --timeout 5s
check "  as the second one shows" has from-git on "$second" kubectl -n "$zone" get meshtimeouts
check "it calls its own cluster by the name of the Service" answers web east
check "  and the other one by name" answers "web.$shop.svc.west.mesh.local" west
check "  and both by one name, its own first" answers web.mzsvc.mesh.local east
check "  which its Envoy tells at the global" envoy_says 'web.*::cx_total'
check "  and its own cluster by the name that the other one uses" answers "web.$shop.svc.east.mesh.local" east
for at in "$first" "$second"; do on "$at" kubectl -n "$shop" label service web ursa.io/multi-zone=true >/dev/null; done
check "one label joins the Services" envoy_says "kri_msvc_default_east_${shop}_web_80::.*::zone::west"
check "  and its own cluster still answers" answers web east
(call web.mzsvc.mesh.local 300 >"$out/failed") &
by_resource=$!
(call web 300 >"$out/failed-by-label") &
kubectl -n "$shop" scale deployment web --replicas 0 >/dev/null
check "without Pods in its own cluster the other one answers" answers web.mzsvc.mesh.local west
check "  also under the name of the Service" answers web west
wait $! "$by_resource"
check "  and none of 600 calls failed" has '^0 0$' paste -d ' ' "$out/failed" "$out/failed-by-label"

# This namespace has no sidecars, and only the second cluster knows its Service.
on "$second" kubectl create namespace "$NAMESPACE" >/dev/null
web outside | KUBECONFIG=$second kubectl -n "$NAMESPACE" apply -f - >/dev/null
put meshexternalservices/outside "{\"type\":\"MeshExternalService\",\"mesh\":\"default\",\"name\":\"outside\",\"labels\":{\"ursa.io/egress-zone\":\"west\"},
  \"spec\":{\"match\":{\"port\":80,\"protocol\":\"http\"},\"endpoints\":[{\"address\":\"web.$NAMESPACE.svc.cluster.local\",\"port\":80}]}}" >/dev/null
check "it calls a server outside of the mesh through the egress of the other cluster" answers outside.extsvc.mesh.local outside

kubectl -n "$shop" exec client -c client -- sh -c "n=0 f=0; until [ -e /tmp/stop ]; do n=\$((n+1)); sleep 0.05
  wget -q -O- http://web.$shop.svc.west.mesh.local/ >/dev/null || f=\$((f+1)); done; echo \$f of \$n" >"$out/upgrade" 2>&1 &
old=$(on "$second" kubectl -n "$zone" get pods -o name)
on "$second" helm upgrade ursa "$charts/ursa-zone" -n "$zone" --reuse-values \
  --set ingress.resources.requests.cpu=51m,controlPlane.resources.requests.cpu=51m >"$out/helm.log"
check "an upgrade of the other zone's chart replaces all its Pods" lacks "$old" on "$second" kubectl -n "$zone" get pods -o name
kubectl -n "$shop" exec client -c client -- sh -c ': >/tmp/stop'
wait $!
check "  and no call to that zone failed" has '^0 of [1-9][0-9]' tail -n 1 "$out/upgrade"

on "$second" helm upgrade ursa "$charts/ursa-zone" -n "$zone" --reuse-values --set ingress.relay=east >>"$out/helm.log"
check "with a relay, the other zone has no load balancer" lacks LoadBalancer on "$second" kubectl -n "$zone" get services
check "  and publishes the address of its relay" has '"ursa.io/relay":"east"' get meshzoneaddresses
check "  through which it is called" answers "web.$shop.svc.west.mesh.local" west
check "  also under the name of the Service" answers web west
check "  and for the server outside of the mesh" answers outside.extsvc.mesh.local outside

check_at_rest api GET /_in-effect
result
