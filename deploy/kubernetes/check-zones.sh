#!/usr/bin/env bash
# Joins two Kubernetes clusters in one mesh, and checks that Pods of one call services of the other by name, that one stands in for the other, and
# that an upgrade of a zone loses no call.
#
#   KUBECONFIGS="one two" check-zones.sh [OUT]        `make kube-check-zones` calls it
#
# In:    kubectl, helm and curl. The clusters reach each other's Services of type LoadBalancer, and so does this machine. They have the images
#        IMAGE (localhost/ursa:0.1.0) and SIDECAR (localhost/ursa-proxy:0.1.0), and get SHELL_IMAGE (busybox:1). VALUES="--set a=b" are for the global.
# Out:   one line for each check, and a count. Exit 0 if nothing failed.
# Note:  the global control plane is in the first cluster. All is in namespaces that begin with NAMESPACE (ursa-check), which are removed first and
#        last; KEEP=1 leaves them. A cluster that has a mesh already is refused.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
read -r first second <<<"${KUBECONFIGS:-}"
[ -n "${second:-}" ] || { sed -n '2,/^set/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}"; exit 2; }
out=${1:-target/kube-check-zones}
: "${NAMESPACE:=ursa-check}" "${IMAGE:=localhost/ursa:0.1.0}" "${SIDECAR:=localhost/ursa-proxy:0.1.0}" "${SHELL_IMAGE:=busybox:1}"
: "${VALUES:=}" "${PATIENCE:=90}"
source "$here/lib.sh"
export KUBECONFIG=$first
zone=$NAMESPACE-zone shop=$NAMESPACE-shop image=image.repository=${IMAGE%:*},image.tag=${IMAGE##*:}

# on KUBECONFIG COMMAND...
on() { KUBECONFIG=$1 "${@:2}"; }
definitions() { kubectl get crd -o name | sed -n '/\.kuma\.io$/p'; }

clean() {
  local at
  for at in "$second" "$first"; do
    on "$at" helm uninstall ursa -n "$zone" --ignore-not-found >/dev/null 2>&1 || true
    on "$at" helm uninstall ursa -n "$NAMESPACE" --ignore-not-found >/dev/null 2>&1 || true
    on "$at" kubectl delete namespace "$NAMESPACE" "$zone" "$shop" --ignore-not-found --wait >/dev/null
    on "$at" definitions | KUBECONFIG=$at xargs -r kubectl delete >/dev/null
  done
}

for at in "$first" "$second"; do
  installed=$(on "$at" definitions)
  if [ -n "$installed" ] && ! on "$at" kubectl get namespace "$zone" >/dev/null 2>&1; then
    echo "check-zones.sh: the cluster of $at has a mesh already: take another one" >&2
    exit 2
  fi
done
finish() { [ "${KEEP:-}" ] || clean; }
trap finish EXIT

put() {
  curl -sSf --max-time 20 -k -X PUT -H "authorization: Bearer $token" -H 'content-type: application/json' "https://$global:5682/meshes/default/$1" -d "$2"
}
get() { curl -sSf --max-time 20 -k -H "authorization: Bearer $token" "https://$global:5682/meshes/default/$1"; }
# Whether the Envoy of the client's Pod says a word, when it is asked through the global.
envoy_says() { get "dataplanes/$(get 'dataplanes?name=client' | grep -o '"name":"client[^"]*"' | head -n 1 | cut -d'"' -f4)/clusters" | grep -q "$1"; }
# call NAME [TIMES]: how many calls of the client in the first cluster fail.
call() { kubectl -n "$shop" exec client -c client -- sh -c "n=0; for i in \$(seq ${2:-1}); do wget -q -O- http://$1/ >/dev/null 2>&1 || n=\$((n+1)); done; echo \$n"; }
calls() { [ "$(call "$1")" = 0 ]; }
answers() { kubectl -n "$shop" exec client -c client -- wget -q -O- "http://$1/" | grep -q "$2"; }
balancer() { address=$(k get service ursa-global -o 'jsonpath={.status.loadBalancer.ingress[0].ip}{.status.loadBalancer.ingress[0].hostname}') && [ -n "$address" ]; }

clean
# shellcheck disable=SC2086  # VALUES holds several words
helm install ursa "$here/../charts/ursa-global" -n "$NAMESPACE" --create-namespace --set "$image,replicas=1,zones={east,west},storage.size=1Gi" \
  --set api.service.type=LoadBalancer $VALUES >"$out/helm.log"
check "the global control plane has an address" balancer
global=$address
for name in east west; do
  at=$first
  [ "$name" = east ] || at=$second
  check "  and made the Secret of zone $name" k get secret "ursa-join-$name"
  on "$at" kubectl create namespace "$zone" >/dev/null
  k get secret "ursa-join-$name" -o yaml | sed "s/namespace: .*/namespace: $zone/" | KUBECONFIG=$at kubectl apply -f - >/dev/null
  on "$at" helm install ursa "$here/../charts/ursa-zone" -n "$zone" --set "$image,controlPlane.zone=$name,join.existingSecret=ursa-join-$name" \
    --set "dataPlane.image.repository=${SIDECAR%:*},dataPlane.image.tag=${SIDECAR##*:}" >"$out/helm.log"
done
for at in "$first" "$second"; do
  check "a zone and its ingress are ready" on "$at" kubectl -n "$zone" rollout status deployment --timeout 5s
  on "$at" kubectl create namespace "$shop" >/dev/null
  on "$at" kubectl label namespace "$shop" kuma.io/sidecar-injection=enabled >/dev/null
done
token=$(secret ursa-admin-token token)
put meshidentities/identity '{"type":"MeshIdentity","mesh":"default","name":"identity","spec":{"selector":{"dataplane":{"matchLabels":{}}},
  "provider":{"type":"Bundled","bundled":{"insecureAllowSelfSigned":true,"autogenerate":{"enabled":true}}}}}' >/dev/null
put meshtrafficpermissions/east '{"type":"MeshTrafficPermission","mesh":"default","name":"east","spec":{"targetRef":{"kind":"Mesh"},
  "rules":[{"default":{"allow":[{"spiffeID":{"type":"Prefix","value":"spiffe://default.east.mesh.local"}}]}}]}}' >/dev/null
put meshmultizoneservices/web '{"type":"MeshMultiZoneService","mesh":"default","name":"web","spec":{
  "selector":{"meshService":{"matchLabels":{"kuma.io/display-name":"web"}}},"ports":[{"port":80,"appProtocol":"http"}]}}' >/dev/null

for at in "$first" "$second"; do
  web "$([ "$at" = "$first" ] && echo east || echo west)" | KUBECONFIG=$at kubectl -n "$shop" apply -f - >/dev/null
done
kubectl -n "$shop" run client --image "$SHELL_IMAGE" --command -- sh -c 'trap exit TERM; while sleep 1; do :; done' >/dev/null
check "the client is ready" kubectl -n "$shop" wait --for=condition=Ready pod/client --timeout 5s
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
on "$second" helm upgrade ursa "$here/../charts/ursa-zone" -n "$zone" --reuse-values \
  --set ingress.resources.requests.cpu=51m,controlPlane.resources.requests.cpu=51m >"$out/helm.log"
check "an upgrade of the other zone's chart replaces all its Pods" lacks "$old" on "$second" kubectl -n "$zone" get pods -o name
kubectl -n "$shop" exec client -c client -- sh -c ': >/tmp/stop'
wait $!
check "  and no call to that zone failed" has '^0 of [1-9][0-9]' tail -n 1 "$out/upgrade"

result
