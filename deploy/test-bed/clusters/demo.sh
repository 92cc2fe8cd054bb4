#!/usr/bin/env bash
# Shows a mesh over two Kubernetes clusters and a machine: a global control plane, three zones, calls by name in all directions, and what happens to
# them while control planes are lost and upgraded. Then commits go out in waves, a service fails over, and etcd runs across the zones. Stays up until
# Ctrl-C.
#
#   demo.sh PROGRAMS ENVOY [OUT]        `make demo-kubernetes` calls it
#
# In:    PROGRAMS, the folder with the programs of Ursa, echo-workload among them; what build.sh made. CHECK=1: ends by itself.
#        KUBECONFIGS="one two" takes clusters of yours, and this machine is the third zone: all three reach each other, kubectl, helm, curl and Go are
#        there, and the clusters have the images IMAGE (localhost/ursa:VERSION) and SIDECAR (localhost/ursa-proxy:VERSION), and get SHELL_IMAGE
#        (busybox:1). VALUES="--set a=b" are for the global. ROUNDS=20 new Pods show how soon they are called.
#        CLUSTERS="1 2" are the numbers of the test clusters.
# Out:   OUT (target/demo-kubernetes): report.json, logs. Exit 0 if all was as it should be.
#        log/calls-STEP-ZONE has the time and error of each failed call. After such a call, log/cluster-STEP-N has the events and the Pods' logs.
# Note:  a cluster that has a mesh already is refused. In clusters that go on, all of it is removed at the end.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
[ $# -ge 2 ] || usage
: "${KUBECONFIGS:=}" "${CHECK:=}" "${VALUES:=}" "${PATIENCE:=180}" "${ROUNDS:=1}"
read -ra numbers <<<"${CLUSTERS:-1 2}"
[ "$CHECK" != 0 ] || CHECK=
[ "$KUBECONFIGS" ] || as_root "$@"
programs=$(readlink -f "$1") envoy=$(readlink -f "$2") out=${3:-target/demo-kubernetes}
for program in "$programs"/{global-cp,zone-cp,zone-ingress,dataplane,echo-workload} "$envoy"; do [ -x "$program" ] || die "$program is missing"; done
rm -rf "$out/data" "$out"/log/{calls,cluster}-*
mkdir -p "$out"/{data,log}
out=$(readlink -f "$out")
source "$HERE/../../kubernetes/lib.sh"       # k, secret, web
source "$HERE/../tell.sh"                    # its check takes the place of the one before
charts=$HERE/../../charts
NAMESPACE=ursa-global zone=ursa-system shop=shop
machine=(env)                                # how a command is run on the machine that is a zone
started=() processes=() installed=

# --- Clusters and the machine -------------------------------------------------------------------------------------------

kubectl() { "${machine[@]}" kubectl "$@"; }
helm() { "${machine[@]}" helm "$@"; }
# on N COMMAND...: with cluster N, 1 or 2.
on() { KUBECONFIG=${clusters[$1 - 1]} "${@:2}"; }
definitions() { kubectl get crd -o name | grep '\.kuma\.io$' || true; }

# A machine of its own in the network of the test clusters.
VM_NS=ursa-vm VM_IP=198.18.0.100
vm() {
  no_vm
  mkdir -p "/etc/netns/$VM_NS"
  echo 'nameserver 127.0.0.1' >"/etc/netns/$VM_NS/resolv.conf"
  attach "$VM_NS" "$VM_NS" "$VM_IP"
  machine=(ip netns exec "$VM_NS")
}
no_vm() {
  ip -n "$LAN_NS" link del "$VM_NS" 2>/dev/null || true
  ip netns del "$VM_NS" 2>/dev/null || true
  rm -rf "/etc/netns/$VM_NS"
}

# Makes the images, unless those of the last time are newer than the programs.
images() {
  [ "$(find "$programs"/{global-cp,zone-cp,zone-ingress,dataplane} "$envoy" -newer "$out/images/made" 2>&1)" ] || return 0
  mkdir -p "$out/images"
  touch "$out/images/begun"
  PREFIX=localhost/ TAG=demo "$HERE/../../images/build.sh" "$programs" "$out/images" "$envoy" && mv "$out/images/begun" "$out/images/made"
}
test_bed() {
  local n since imports=()
  for n in "${numbers[@]}"; do
    cluster "$n"
    node_pid >/dev/null || started+=("$n")
  done
  since=$(now)
  images >"$out/log/images" 2>&1 &
  "$HERE/up.sh" "${numbers[@]}" >"$out/log/clusters"
  did "two Kubernetes clusters are ready" "$since"
  since=$(now)
  wait $!
  for n in "${numbers[@]}"; do
    "$HERE/in.sh" "$n" sh -c 'for image in "$0"/*.tar; do ctr images import "$image" || exit; done' "$out/images" >"$out/log/import-$n" 2>&1 &
    imports+=($!)
  done
  for n in "${imports[@]}"; do wait "$n"; done
  did "they have the images of Ursa" "$since"
  vm
  PATH=$BIN:$PATH KUBECONFIGS="$TOP/state/c${numbers[0]}/conf/admin.kubeconfig $TOP/state/c${numbers[1]}/conf/admin.kubeconfig"
  IMAGE=localhost/ursa:demo SIDECAR=localhost/ursa-proxy:demo SHELL_IMAGE=localhost/probe:1 VALUES="--set storage.initOwner=true $VALUES"
}

# run NAME COMMAND...: a process on the machine, until the end.
run() {
  "${machine[@]}" setsid "${@:2}" >"$out/log/$1" 2>&1 </dev/null &
  processes+=($!)
}

uninstall() {
  local n
  for n in 2 1; do
    (
      on $n helm uninstall ursa -n "$zone" --ignore-not-found
      on $n helm uninstall ursa -n "$NAMESPACE" --ignore-not-found
      on $n kubectl delete namespace "$NAMESPACE" "$zone" "$shop" --ignore-not-found --wait
      on $n definitions | KUBECONFIG=${clusters[$n - 1]} xargs -r "${machine[@]}" kubectl delete
    ) >"$out/log/uninstall-$n" 2>&1 || true
  done
}

exec 3>&1 4>&2
finish() {
  local code=$? process
  exec >&3 2>&4                              # it may have been interrupted in a command whose output goes elsewhere
  trap '' INT TERM
  [ "$code" = 0 ] || [ "$failed" != 0 ] || [ "${reported:-}" ] || check "all steps ran to their end" "exit code $code" false
  [ "${reported:-}" ] || report demo-kubernetes || true
  for process in "${processes[@]}"; do kill -TERM -- "$process" 2>/dev/null || true; done
  for process in "${processes[@]}"; do timeout 8 tail --pid "$process" -f /dev/null || kill -KILL -- "-$process" 2>/dev/null || true; done
  [ ! "$installed" ] || [ ${#started[@]} = 2 ] || uninstall
  [ "${machine[0]}" = env ] || no_vm
  [ ${#started[@]} = 0 ] || "$HERE/down.sh" "${started[@]}"
  [ "$failed" = 0 ] || exit 1
  exit 0
}
trap finish EXIT
trap 'exit 130' INT TERM

# --- 1 ------------------------------------------------------------------------------------------------------------------

step "1. Two clusters and a machine, a global control plane of three nodes"
go_for_tests -C "$HERE/../flux" build -o "$out/flux-apply" .
[ "$KUBECONFIGS" ] || test_bed
: "${SHELL_IMAGE:=busybox:1}"
read -ra clusters <<<"$KUBECONFIGS"
[ ${#clusters[@]} = 2 ] || die "KUBECONFIGS names two files"
export KUBECONFIG=${clusters[0]}
for n in 1 2; do [ ! "$(on $n definitions)" ] || die "the cluster of ${clusters[$n - 1]} has a mesh already: take another one"; done
installed=1

# global COMMAND [ARGUMENTS]
global() {
  # shellcheck disable=SC2086  # VALUES holds several words
  helm "$1" ursa "$charts/ursa-global" -n "$NAMESPACE" --set "image.repository=${IMAGE%:*},image.tag=${IMAGE##*:},zones={kube-1,kube-2,vm}" \
    --set api.service.type=LoadBalancer,storage.size=1Gi $VALUES "${@:2}" >>"$out/log/helm" 2>&1
}
# zone N COMMAND [ARGUMENTS]
zone() {
  on "$1" helm "$2" ursa "$charts/ursa-zone" -n "$zone" --set "controlPlane.zone=kube-$1,join.existingSecret=ursa-join-kube-$1" \
    --set "image.repository=${IMAGE%:*},image.tag=${IMAGE##*:},dataPlane.image.repository=${SIDECAR%:*},dataPlane.image.tag=${SIDECAR##*:}" \
    "${@:3}" >>"$out/log/helm" 2>&1
}
api() { "${machine[@]}" curl -sS --fail-with-body --max-time 20 --cacert "$out/data/$1.crt" -H "authorization: Bearer $(cat "$out/data/$1.token")" "${@:2}"; }
# put CONTROL_PLANE KIND NAME <RESOURCE
put() { api "$1" -X PUT -H "content-type: application/yaml" --data-binary @- "$([ "$1" = vm ] && echo https://localhost || echo "https://$address"):5682/meshes/default/$2/$3" >"$out/log/put" || { cat "$out/log/put"; false; }; }
access() {
  address=$(k get service ursa-global -o 'jsonpath={.status.loadBalancer.ingress[0].ip}{.status.loadBalancer.ingress[0].hostname}') && [ "$address" ] &&
    secret ursa-admin-token ca.crt >"$out/data/global.crt" && secret ursa-admin-token token >"$out/data/global.token" && api global "https://$address:5682/meshes/default"
}
global_ready() { k rollout status statefulset/ursa-global --timeout 5s && [ "$(k get statefulset ursa-global -o 'jsonpath={.status.readyReplicas}')" = 3 ]; }
has() { "${@:2}" | grep -q -- "$1"; }

since=$(now)
global install --create-namespace
did "helm install ursa deploy/charts/ursa-global, in cluster 1" "$since"
until_ok "its API answers" access
until_ok "its three nodes are ready" global_ready
put global meshidentities identity <<'YAML'
type: MeshIdentity
mesh: default
name: identity
spec:
  selector: { dataplane: { matchLabels: {} } }
  provider: { type: Bundled, bundled: { insecureAllowSelfSigned: true, autogenerate: { enabled: true } } }
YAML

# --- 2 ------------------------------------------------------------------------------------------------------------------

step "2. Three zones: cluster 1 is kube-1, cluster 2 is kube-2, the machine is vm"
for name in kube-1 kube-2 vm; do until_ok "the global has made the Secret ursa-join-$name" k get secret "ursa-join-$name"; done
# The first cluster may change timeouts and faults at the global control plane.
token_for_git() {
  local post=(api global -H 'content-type: application/json')
  "${post[@]}" "https://$address:5682/changesets" -o "$out/log/put" -d '[
    {"type": "AccessRole", "name": "git", "rules": [{"types": ["MeshTimeout", "MeshFaultInjection"], "access": ["CREATE", "UPDATE", "DELETE"]}]},
    {"type": "AccessRoleBinding", "name": "git", "subjects": [{"type": "User", "name": "git"}], "roles": ["git"]}]'
  "${post[@]}" "https://$address:5682/tokens/user" -o "$out/data/git.token" -d '{"name": "git", "groups": [], "validFor": "24h"}'
  kubectl -n "$zone" create secret generic ursa-global-api --from-literal "address=ursa-global.$NAMESPACE.svc:5682" \
    --from-file "ca.crt=$out/data/global.crt" --from-file "token=$out/data/git.token" >/dev/null
}
install_zone() {
  on "$1" kubectl create namespace "$zone" >/dev/null
  k get secret "ursa-join-kube-$1" -o yaml | sed "s/namespace: .*/namespace: $zone/" | on "$1" kubectl apply -f - >/dev/null
  if [ "$1" = 1 ]; then
    token_for_git
    zone 1 install --set globalObjects.existingSecret=ursa-global-api
  else
    zone "$1" install
  fi
}
since=$(now) jobs=()
for n in 1 2; do install_zone $n & jobs+=($!); done
for n in "${jobs[@]}"; do wait "$n"; done
did "helm install ursa deploy/charts/ursa-zone, in each cluster" "$since"

for key in address ca.crt token; do secret ursa-join-vm $key >"$out/data/join-$key"; done
ip=$("${machine[@]}" ip -o route get "$(getent ahostsv4 "$address" | awk '{ print $1; exit }')" | sed 's/.* src \([^ ]*\).*/\1/')
cat >"$out/data/zone.yaml" <<YAML
zone: vm
data_dir: $out/data/zone
global: { addresses: ["$(cat "$out/data/join-address")"], ca_file: $out/data/join-ca.crt, token_file: $out/data/join-token }
YAML
run zone-cp "$programs/zone-cp" run --config "$out/data/zone.yaml"
vm_ready() { cp "$out/data/zone/tls/ca.crt" "$out/data/vm.crt" && cp "$out/data/zone/admin-user-token" "$out/data/vm.token" && api vm https://localhost:5682/meshes/default; }
until_ok "zone-cp on the machine is ready, and has the mesh from the global" vm_ready
# proxy NAME TAGS PROGRAM [ARGUMENTS]: with a token of its own.
proxy() {
  api vm https://localhost:5682/tokens/dataplane -H 'content-type: application/json' >"$out/data/$1.token" \
    -d "{\"mesh\":\"default\",\"name\":\"$1\",\"workload\":\"$1\",\"tags\":$2,\"validFor\":\"24h\"}"
  run "$1" "$programs/$3" run --cp-address https://localhost:5678 --ca-cert-file "$out/data/vm.crt" --dataplane-token-file "$out/data/$1.token" \
    --envoy "$envoy" --concurrency 1 --drain-time 2s --drain-quiet 200ms "${@:4}"
}
proxy zone-ingress '{"kuma.io/listener-zoneingress":["enabled"]}' zone-ingress --address "$ip"
run billing-app "$programs/echo-workload" --listen 127.0.0.1:18080 --instance billing --zone vm
cat >"$out/data/billing.yaml" <<YAML
type: Dataplane
mesh: default
name: billing
labels: { kuma.io/workload: billing }
networking:
  address: $ip
  inbound: [{ port: 8080, servicePort: 18080, serviceAddress: 127.0.0.1, name: http, protocol: http }]
YAML
if [ "${machine[0]}" = ip ]; then
  # All are root here, so that no program is the sidecar's user: only calls to the mesh are redirected, which no proxy makes.
  proxy billing '{}' dataplane --dataplane-file "$out/data/billing.yaml" --readiness-port 9903 --transparent-proxy-config '{ipFamilyMode: ipv4, redirect: {inbound: {enabled: false}}}'
  "${machine[@]}" "$programs/dataplane" transparent-proxy install --redirect-inbound=false --kuma-dp-user 5678 >"$out/log/redirect" 2>&1
else
  # A machine of somebody's own stays as it is: the application calls ports of its sidecar.
  echo "  outbound:" >>"$out/data/billing.yaml"
  for n in 1 2; do
    echo "    - { port: 2000$n, backendRef: { kind: MeshService, labels: { kuma.io/display-name: web, kuma.io/zone: kube-$n }, port: 80 } }" >>"$out/data/billing.yaml"
  done
  proxy billing '{}' dataplane --dataplane-file "$out/data/billing.yaml" --readiness-port 9903
fi
until_ok "its zone ingress is ready" "${machine[@]}" curl -sSf http://127.0.0.1:9902/ready
until_ok "its workload billing has a sidecar" "${machine[@]}" curl -sSf http://127.0.0.1:9903/ready
if [ "${machine[0]}" = ip ]; then "${machine[@]}" "$programs/dataplane" transparent-proxy dns on >>"$out/log/redirect" 2>&1; fi

for n in 1 2; do until_ok "zone kube-$n is ready, and its ingress" on $n kubectl -n "$zone" rollout status deployment --timeout 5s; done
for n in 1 2; do
  on $n kubectl create namespace "$shop" >/dev/null
  on $n kubectl label namespace "$shop" kuma.io/sidecar-injection=enabled >/dev/null
  web kube-$n | on $n kubectl -n "$shop" apply -f - >/dev/null
done
for n in 1 2; do until_ok "the Pods of web in kube-$n are ready, with their sidecars" on $n kubectl -n "$shop" rollout status deployment/web --timeout 5s; done

# workload NAME READINESS_PORT LABELS INBOUNDS: one more sidecar on the machine, which only takes calls.
workload() {
  echo "{type: Dataplane, mesh: default, name: $1, labels: {kuma.io/workload: $1, $3}, networking: {address: $ip, inbound: [$4]}}" >"$out/data/$1.yaml"
  proxy "$1" '{}' dataplane --dataplane-file "$out/data/$1.yaml" --readiness-port "$2"
  until_ok "the machine's workload $1 has a sidecar" "${machine[@]}" curl -sSf "http://127.0.0.1:$2/ready"
}

# --- 3 ------------------------------------------------------------------------------------------------------------------

zones=(kube-1 kube-2 vm)
# url FROM TO
url() {
  case $1,$2 in
    *,vm) echo http://billing.svc.vm.mesh.local:8080/ ;;
    vm,*) [ "${machine[0]}" = ip ] && echo "http://web.$shop.svc.$2.mesh.local/" || echo "http://127.0.0.1:2000${2#kube-}/" ;;
    *) echo "http://web.$shop.svc.$2.mesh.local/" ;;
  esac
}
# call FROM TO: the status of the answer, and its text.
call() {
  local to
  to=$(url "$1" "$2")
  case $1 in
    vm) "${machine[@]}" curl -sS -m 5 -w '\nHTTP/1.1 %{http_code}' "$to" 2>&1 ;;
    *) on "${1#kube-}" kubectl -n "$shop" exec deploy/web -c app -- busybox timeout 5 wget -S -O- "$to" 2>&1 || true ;;
  esac
}
# pairs STATUS WHAT: all calls from zone to zone are answered so.
pairs() {
  local from to
  for from in "${zones[@]}"; do
    for to in "${zones[@]}"; do
      [ "$from" = "$to" ] || until_ok "$from calls $(url "$from" "$to"): $1" has "HTTP/1.1 $1" call "$from" "$to"
    done
  done
  check "$2" "all calls from zone to zone are $1" true
}

step "3. Calls by name, and a permission"
pairs 403 "without a permission nobody may call"
cat >"$out/data/permission.yaml" <<YAML
apiVersion: kuma.io/v1alpha1
kind: MeshTrafficPermission
metadata: { name: shop-and-billing, namespace: $zone, labels: { kuma.io/mesh: default } }
spec:
  rules:
    - default:
        allow:
          - spiffeID: { type: Exact, value: spiffe://default.kube-1.mesh.local/ns/$shop/sa/default }
          - spiffeID: { type: Exact, value: spiffe://default.kube-2.mesh.local/ns/$shop/sa/default }
          - spiffeID: { type: Exact, value: spiffe://default.vm.mesh.local/workload/billing }
YAML
# Each zone decides who may call its services.
for n in 1 2; do
  since=$(now)
  on $n kubectl apply -f "$out/data/permission.yaml" >/dev/null
  did "kubectl apply -f permission.yaml, in kube-$n" "$since"
done
since=$(now)
{ printf 'type: MeshTrafficPermission\nmesh: default\nname: shop-and-billing\nlabels: { kuma.io/origin: zone }\n' && sed -n '/^spec:/,$p' "$out/data/permission.yaml"; } | put vm meshtrafficpermissions shop-and-billing
did "the same by PUT in zone vm, which has no kubectl" "$since"
pairs 200 "with it they may"

# A service that has no Pod yet, and is called all the time.
web late | sed 's/: web\b/: late/g; s/replicas: .*/replicas: 0/' | on 2 kubectl -n "$shop" apply -f - >/dev/null
late="until busybox timeout 1 wget -q -O- http://late.$shop.svc.kube-2.mesh.local/; do busybox usleep 10000; done"
for ((round = 0; round < ROUNDS; round++)); do
  on 1 kubectl -n "$shop" exec deploy/web -c app -- sh -c "$late" >"$out/log/late" 2>&1 &
  on 2 kubectl -n "$shop" scale deployment/late --replicas 1 >/dev/null
  until on 2 kubectl -n "$shop" wait --for condition=Ready pod -l app=late --timeout "${PATIENCE}s" >"$out/log/last" 2>&1; do sleep 0.1; done
  since=$(now)
  wait $!
  did "a new Pod of kube-2 is ready: it is called from kube-1" "$since"
  on 2 kubectl -n "$shop" scale deployment/late --replicas 0 >/dev/null
  [ $((round + 1)) = "$ROUNDS" ] || on 2 kubectl -n "$shop" wait --for delete pod -l app=late --timeout "${PATIENCE}s" >/dev/null
done

# --- 4 ------------------------------------------------------------------------------------------------------------------

# constant_calls FROM TO TO
constant_calls() {
  local urls=("$(url "$1" "$2")" "$(url "$1" "$3")")
  case $1 in
    vm) "${machine[@]}" sh -c "$calls" sh "curl -sSf -m 20" "$out/data/$stop" "${urls[@]}" ;;
    *) on "${1#kube-}" kubectl -n "$shop" exec deploy/web -c app -- sh -c "$calls" sh "busybox timeout 20 wget -q -O-" "/tmp/$stop" "${urls[@]}" ;;
  esac >"$results-$1" 2>&1 &
  callers+=($!)
}
# start_calls STEP
start_calls() {
  callers=() stop=stop-$(now) results=$out/log/calls-$1
  constant_calls kube-1 kube-2 vm
  constant_calls kube-2 kube-1 vm
  constant_calls vm kube-1 kube-2
}
stop_calls() {
  local n pod
  touch "$out/data/$stop"
  for n in 1 2; do
    for pod in $(on $n kubectl -n "$shop" get pods -l app=web -o name); do on $n kubectl -n "$shop" exec "$pod" -c app -- sh -c ": >/tmp/$stop"; done
  done
  wait "${callers[@]}"
}
# check_calls STEP WHAT LOG: the log has no failed call. Otherwise it prints the first ones, and saves what the clusters know, because they end with the demo.
check_calls() {
  local lost all n space
  lost=$(grep -c '^failed' "$3" || true) all=$(sed -n 's/^calls: //p' "$3")
  check "$2" "$lost of ${all:-$(wc -l <"$3")}" [ "$lost" = 0 ]
  grep -m 5 '^failed' "$3" || return 0
  for n in 1 2; do
    {
      on $n kubectl get events -A --sort-by .lastTimestamp -o custom-columns=FIRST:.firstTimestamp,LAST:.lastTimestamp,OBJECT:.involvedObject.name,REASON:.reason,MESSAGE:.message
      # No Pod has this label, so the selector selects all.
      for space in "$zone" "$shop"; do on $n kubectl -n "$space" logs -l '!ursa.io/none' --all-containers --prefix --timestamps --ignore-errors --tail 1000; done
    } >"$out/log/cluster-$1-$n" 2>&1 || true
  done
}
uid() { k get pod "$1" -o 'jsonpath={.metadata.uid}'; }
is_back() { [ "$(uid "$1")" != "$2" ] && k wait --for condition=Ready "pod/$1" --timeout 5s; }
active() { on 1 kubectl -n "$zone" get lease ursa-zone-cp -o 'jsonpath={.spec.holderIdentity}'; }
stands_in() { local now; now=$(active) && [ "$now" ] && [ "$now" != "$1" ]; }

step "4. Control planes are lost and upgraded, under constant calls in all directions"
start_calls 4
before=$(uid ursa-global-0)
k delete pod ursa-global-0 --grace-period 0 --force >/dev/null 2>&1
until_ok "a Pod of the global is killed: it is back" is_back ursa-global-0 "$before"
before=$(active)
on 1 kubectl -n "$zone" delete pod "$before" --grace-period 0 --force >/dev/null 2>&1
until_ok "the active control plane of zone kube-1 is killed: another one is active" stands_in "$before"
since=$(now)
global upgrade --set podAnnotations.demo=upgraded &
zone 2 upgrade --set podAnnotations.demo=upgraded
wait $!
did "helm upgrade of the global and of zone kube-2, with new Pods" "$since"
until_ok "zone kube-2 runs in them" on 2 kubectl -n "$zone" rollout status deployment --timeout 5s
until_ok "the nodes of the global run in them, one after the other" global_ready
stop_calls
for from in "${zones[@]}"; do check_calls 4 "no call from $from fails" "$results-$from"; done

# --- 5 to 7 -------------------------------------------------------------------------------------------------------------

source "$HERE/demo/git.sh"
source "$HERE/demo/fail-over.sh"
# The image of etcd is made for the test clusters.
[ "${machine[0]}" != ip ] || source "$HERE/demo/etcd.sh"

until_ok "$AT_REST" is_at_rest api global "https://$address:5682/_in-effect"
report demo-kubernetes
reported=1
[ ! "$CHECK" ] || exit 0
in=${machine[*]}
[ "$in" != env ] || in=
cat <<TEXT

== It stays up until Ctrl-C. To try, from another terminal:

 the clusters
   export PATH=$BIN:\$PATH
   $in kubectl --kubeconfig ${clusters[0]} get pods -A
   $in kubectl --kubeconfig ${clusters[1]} get pods -A

 calls: from the machine, and from a Pod
   $in curl $(url vm kube-1)
   $in kubectl --kubeconfig ${clusters[1]} -n $shop exec deploy/web -c app -- wget -q -O- $(url kube-2 vm)

 take the permission away, and give it back
   $in kubectl --kubeconfig ${clusters[0]} delete -f $out/data/permission.yaml
   $in kubectl --kubeconfig ${clusters[0]} apply -f $out/data/permission.yaml

 zones, resources, proxies, at the global control plane
   $in curl -sS --cacert $out/data/global.crt -H "Authorization: Bearer \$(cat $out/data/global.token)" https://$address:5682/zones/_overview
TEXT
sleep infinity &
wait $!
