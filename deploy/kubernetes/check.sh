#!/usr/bin/env bash
# Installs the global control plane into a Kubernetes cluster, breaks it in every way that it must survive, and counts what passed.
#
#   check.sh CHAOS [OUT]       `make kube-check` calls it
#
# In:    kubectl, helm and curl; KUBECONFIG names a cluster to which Services of type LoadBalancer are reached from here, and which
#        has the image IMAGE (localhost/ursa:VERSION). CHAOS is the program that writes and reads meanwhile. VALUES="--set a=b" are added.
# Out:   OUT, the page of what was written and read; one line for each check, and a count. Exit 0 if nothing failed.
# Note:  everything is in a namespace of its own, NAMESPACE (ursa-check), which is removed first and last; KEEP=1 leaves it.
#        SHORT=1 leaves out the faults under writes, which take minutes.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
[ $# -ge 1 ] || { sed -n '2,/^set/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}"; exit 2; }
chaos=$1 out=${2:-target/kube-check}
: "${NAMESPACE:=ursa-check}" "${VALUES:=}" "${PATIENCE:=180}"
chart=$here/../charts/ursa-global
writer=
source "$here/lib.sh"

helm_() {
  # shellcheck disable=SC2086  # VALUES holds several words
  helm "$1" ursa "$chart" -n "$NAMESPACE" --set "image.repository=${IMAGE%:*},image.tag=${IMAGE##*:},zones={east,west}" \
    --set api.service.type=LoadBalancer,storage.size=1Gi $VALUES "${@:2}"
}

api() { curl -sSf --max-time 20 --cacert "$out/ca.crt" -H "authorization: Bearer $(cat "$out/token")" "$@"; }
address() { k get service ursa-global -o 'jsonpath={.status.loadBalancer.ingress[0].ip}{.status.loadBalancer.ingress[0].hostname}'; }

access() {
  secret ursa-admin-token ca.crt >"$out/ca.crt" && secret ursa-admin-token token >"$out/token" && url=https://$(address):5682 &&
    api "$url/meshes"
}

# Everything that should run is ready, and has been since the last change.
ready() {
  k rollout status statefulset/ursa-global --timeout 5s &&
    [ "$(k get statefulset ursa-global -o 'jsonpath={.status.readyReplicas}')" = "$1" ]
}

# The group has so many members, all of them with a vote.
voters() {
  api "$url/cluster" | tee "$out/cluster.json" |
    python3 -c 'import json, sys; roles = [m.get("role") for m in json.load(sys.stdin)["members"]]; print(roles)
sys.exit(roles.count("leader") != 1 or roles.count("follower") != int(sys.argv[1]) - 1 or len(roles) != int(sys.argv[1]))' "$1"
}

kept() { api "$url/meshes/kept" | grep -q '"kept"'; }

uid() { k get pod "$1" -o 'jsonpath={.metadata.uid}' --ignore-not-found; }
is_new() { local now; now=$(uid "$1"); [ -n "$now" ] && [ "$now" != "$2" ]; }

# What a zone in another cluster does, in another namespace.
joins() { k get secret ursa-join-east -o yaml | sed "s/namespace: .*/namespace: $NAMESPACE-zone/" | kubectl apply -f -; }

clean() {
  helm uninstall ursa -n "$NAMESPACE" --ignore-not-found >/dev/null 2>&1 || true
  remove_namespaces "$NAMESPACE" "$NAMESPACE-zone"
}

finish() {
  [ -z "$writer" ] || kill -TERM "$writer" 2>/dev/null || true
  [ "${KEEP:-}" ] || clean
}
trap finish EXIT

clean
kubectl create namespace "$NAMESPACE-zone" >/dev/null
helm_ install --create-namespace >"$out/helm.log"
check "three nodes are ready" ready 3
check "an administrator's token and the CA are in a Secret, and the API answers at the load balancer" access
check "three nodes have a vote" voters 3
check "a resource is written" api -X PUT -H 'content-type: application/json' "$url/meshes/kept" -d '{"type":"Mesh","name":"kept"}'
for key in address ca.crt token; do check "the Secret of zone east has its $key" secret ursa-join-east "$key"; done
check "the nodes have made a key-encryption key" secret ursa-global-key key
check "the first backup is made" k wait --for condition=Complete job -l app.kubernetes.io/name=ursa-global-backup --timeout 5s
check "another namespace takes the Secret of a zone" joins

disturb_under_writes() {
  "$chaos" check --address "$url" --ca-file "$out/ca.crt" --token-file "$out/token" --duration 1h --out "$out" --yes >"$out/writer.log" 2>&1 &
  writer=$!
  check "writes begin" grep -q "writes acknowledged" "$out/writer.log"

  before=$(uid ursa-global-1)
  k delete pod ursa-global-1 --grace-period 0 --force >/dev/null 2>&1
  check "a killed Pod comes back" is_new ursa-global-1 "$before"
  check "  and is ready" ready 3

  k scale statefulset ursa-global --replicas 5 >/dev/null
  check "five nodes are ready" ready 5
  check "  and have a vote" voters 5
  k scale statefulset ursa-global --replicas 3 >/dev/null
  check "two nodes leave the group" voters 3
  check "  and three are ready" ready 3
  k scale statefulset ursa-global --replicas 5 >/dev/null
  check "they come back as new members" voters 5
  k scale statefulset ursa-global --replicas 3 >/dev/null
  check "  and leave again" voters 3

  before=$(uid ursa-global-2)
  k delete pvc data-ursa-global-2 --wait=false >/dev/null
  k delete pod ursa-global-2 >/dev/null
  check "a Pod that has lost its volume comes back" is_new ursa-global-2 "$before"
  check "  with a new one" ready 3
  check "  and a vote" voters 3

  before=$(uid ursa-global-0)
  helm_ upgrade --set config.shutdown_grace=9s >"$out/helm.log"
  check "an upgrade restarts every node" is_new ursa-global-0 "$before"
  check "  one after the other" ready 3

  kill -TERM "$writer"
  if wait "$writer"; then
    check "no acknowledged write was lost, no read went back" true
  else
    PATIENCE=0 check "no acknowledged write was lost, no read went back" sh -c "grep -i fail '$out/writer.log'; false"
  fi
  writer=
  grep -E "longest time without|without an answer" "$out/writer.log" || true
}
[ "${SHORT:-}" ] || disturb_under_writes

key=$(secret ursa-global-key key)
# Wait until the old Pods are gone, so that none of them can answer.
k delete pod -l app.kubernetes.io/instance=ursa --timeout "${PATIENCE}s" >/dev/null
check "all Pods are deleted at once, and the resource is there" kept
helm uninstall ursa -n "$NAMESPACE" --wait >/dev/null
check "nothing runs after uninstalling" lacks . k get pods -o name
helm_ install >"$out/helm.log"
check "an installation in the same place goes on" access
check "  with the resource" kept
check "  and the same key" test "$(secret ursa-global-key key)" = "$key"

not_at_rest "the global control plane runs without zones and proxies"
result
