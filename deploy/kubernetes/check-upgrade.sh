#!/usr/bin/env bash
# Installs the last release in two clusters, hides one zone behind the other, and upgrades all by the manual's commands. Then goes back, and upgrades again with
# the values for production. Pods call the other cluster over HTTP, gRPC and TCP all the time, in both directions, and no call may fail.
#
#   KUBECONFIGS="one two" check-upgrade.sh [OUT]        `make test-upgrade` calls it
#
# In:    what two-zones.sh needs; PROGRAMS, the folder with the new programs; OLD_SOURCE and OLD_PROGRAMS, the folders of the last release.
#        The clusters also have the images of ../test-bed/clusters/last-release.sh.
# Out:   one line for each check, and a count. Exit 0 if nothing failed.
set -euo pipefail
out=${1:-target/kube-check-upgrade}
: "${PROGRAMS:?}" "${OLD_SOURCE:?}" "${OLD_PROGRAMS:?}" "${IMAGE:?}" "${SIDECAR:?}"
new_tag=${IMAGE##*:} IMAGE=${IMAGE%:*}:old SIDECAR=${SIDECAR%:*}:old FIRST_CHARTS=$OLD_SOURCE/deploy/charts
VALUES="${VALUES:-} --set replicas=3" PATIENCE=240
# shellcheck source=deploy/kubernetes/two-zones.sh
source "$(dirname "${BASH_SOURCE[0]}")/two-zones.sh"
declare -A cluster=([east]=$first [west]=$second) other=([east]=west [west]=east)

secret ursa-admin-token ca.crt >"$out/ca.crt"
(umask 077 && echo "$token" >"$out/token")
ctl() { "$PROGRAMS/ursactl" --address "https://$global:5682" --ca-file "$out/ca.crt" --token-file "$out/token" "$@"; }
# release PROGRAMS: prints their version, such as 1.2.
release() { "$1/zone-cp" --version | cut -d ' ' -f 2 | cut -d . -f 1,2; }
steps="From $(release "$OLD_PROGRAMS") to $(release "$PROGRAMS")"
# once WHAT COMMAND...: a check that is not repeated.
once() { PATIENCE=0 check "$@"; }

# A Service with two Pods and a port for each protocol; for kubectl apply.
orders() {
  cat <<YAML
apiVersion: v1
kind: Service
metadata: { name: orders }
spec:
  selector: { app: orders }
  ports: [{ name: http, port: 8080, appProtocol: http }, { name: tcp, port: 8081, appProtocol: tcp }, { name: grpc, port: 9090, appProtocol: grpc }]
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: orders }
spec:
  replicas: 2
  selector: { matchLabels: { app: orders } }
  template:
    metadata: { labels: { app: orders } }
    spec:
      # The programs never end by themselves.
      terminationGracePeriodSeconds: $((10 * ${SLACK:-1}))
      containers:
        - name: app
          image: localhost/apps:test
          command: [sh, -c, "echo ok >/tmp/index.html; httpd -p 8080 -h /tmp; httpd -p 8081 -h /tmp; grpc serve :9090"]
          ports: [{ containerPort: 8080 }, { containerPort: 8081 }, { containerPort: 9090 }]
          readinessProbe: { httpGet: { path: /, port: 8080 }, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 6 }
YAML
}

# start_caller ZONE NAME: a Pod that calls the other zone, and logs a line for each round. Having no controller, it keeps its first sidecar.
start_caller() {
  local host=orders.$shop.svc.${other[$1]}.mesh.local
  on "${cluster[$1]}" kubectl -n "$shop" run "$2" --image localhost/apps:test --command -- sh -c "trap exit TERM
    round() { for port in 8080 8081; do timeout 10 wget -qO- http://$host:\$port/ | grep -q ok || { echo port \$port; return 1; }; done; grpc call $host:9090; }
    until round >/dev/null 2>&1; do sleep 1; done
    while sleep 0.2; do if said=\$(round 2>&1); then echo ok; else echo \$(date +%T) \$said; fi; done" >/dev/null
  callers+=("$1/$2")
  judged[$1/$2]=0
  check "$2 in $1 calls ${other[$1]}" has ok rounds "$1/$2"
}
callers=()
declare -A judged
rounds() { on "${cluster[${1%/*}]}" kubectl -n "$shop" logs "${1#*/}" -c "${1#*/}"; }
has_more_rounds() { rounds "$1" >"$out/rounds" && [ "$(wc -l <"$out/rounds")" -ge "$2" ]; }
# judge WHAT: each caller makes 20 more rounds. None of its rounds since the last judgement may have failed.
judge() {
  local caller
  for caller in "${callers[@]}"; do
    check "  $caller goes on" has_more_rounds "$caller" $(($(rounds "$caller" | wc -l) + 20))
    tail -n +$((judged[$caller] + 1)) "$out/rounds" >"$out/judged"
    judged[$caller]=$(wc -l <"$out/rounds")
    once "  and none of its $(wc -l <"$out/judged") rounds has failed $1" lacks '[^ok]' cat "$out/judged"
  done
}

# change_zone ZONE HELM_ARGUMENT...: runs Helm, and waits until the zone's old Pods are gone.
change_zone() {
  local -x KUBECONFIG=${cluster[$1]}
  echo "$(date +%T) $1: helm ${*:2}"
  once "Helm changes $1" helm -n "$zone" "${@:2}"
  check "  and its Pods are ready" kubectl -n "$zone" rollout status deployment --timeout 5s
  check "  and the old ones have ended" lacks Terminating kubectl -n "$zone" get pods
}
# change_global CHARTS TAG [HELM_ARGUMENT...]
change_global() {
  echo "$(date +%T) global: $2"
  once "Helm changes the global control plane" helm -n "$NAMESPACE" upgrade ursa "$1/ursa-global" --reset-then-reuse-values --set "image.tag=$2" "${@:3}"
  check "  and its nodes are ready" k rollout status statefulset --timeout 5s
  check "  and answer" answers_admin
}
# upgrade_all ZONE_VALUES [HELM_ARGUMENT...]: in the order of the manual. The further arguments are for the global.
upgrade_all() {
  local values=image.tag=$new_tag,dataPlane.image.tag=$new_tag,$1
  change_global "$charts" "$new_tag" "${@:2}"
  judge "while the global control plane was upgraded"
  change_zone east upgrade ursa "$charts/ursa-zone" --reset-then-reuse-values --set "$values"
  judge "while the relay was upgraded"
  change_zone west upgrade ursa "$charts/ursa-zone" --reset-then-reuse-values --set "$values"
  judge "while the hidden zone was upgraded"
}
# runs_sidecar ZONE TAG: whether all Pods of the Deployment have that sidecar.
runs_sidecar() {
  local images='jsonpath={range .items[*]}{.spec.initContainers[?(@.name=="kuma-sidecar")].image}{"\n"}{end}'
  [ "$(on "${cluster[$1]}" kubectl -n "$shop" get pods -l app=orders -o "$images" | sort -u)" = "${SIDECAR%:*}:$2" ]
}
# roll_out TAG: upgrades the proxies, the hidden zone first.
roll_out() {
  local name
  for name in east west; do check "the workload of $name is listed" has "$name.*$shop/orders.*:$1" ctl upgrade proxies; done
  echo "$(date +%T) proxies: $1"
  once "they get the sidecar '$1' in waves" has "passed its last wave" \
    ctl upgrade proxies --rollout "west; rest" --bake 15s --min-calls 20 --ignore slow --follow
  for name in east west; do check "  and $name has no other" runs_sidecar "$name" "$1"; done
}

# --- The last release ---------------------------------------------------------------------------------------------------

put meshtrafficpermissions/west '{"type":"MeshTrafficPermission","mesh":"default","name":"west","spec":{"targetRef":{"kind":"Mesh"},
  "rules":[{"default":{"allow":[{"spiffeID":{"type":"Prefix","value":"spiffe://default.west.mesh.local"}}]}}]}}' >/dev/null
change_zone west upgrade ursa "$FIRST_CHARTS/ursa-zone" --reuse-values --set ingress.relay=east
check "west is hidden behind east" has '"ursa.io/relay":"east"' get meshzoneaddresses
for name in east west; do orders | on "${cluster[$name]}" kubectl -n "$shop" apply -f - >/dev/null; done
for name in east west; do
  check "the service of $name is ready" on "${cluster[$name]}" kubectl -n "$shop" rollout status deployment --timeout 5s
done
for name in east west; do start_caller "$name" old-caller; done
judge "before the upgrade"

# --- Forward ------------------------------------------------------------------------------------------------------------

once "the new ursactl says what to do" has "$steps" ctl upgrade check
upgrade_all restartWorkloads.enabled=true
for name in east west; do start_caller "$name" new-caller; done
roll_out "$new_tag"
judge "while the proxies were upgraded"
check_at_rest api GET /_in-effect

# --- Back ---------------------------------------------------------------------------------------------------------------

for name in east west; do change_zone "$name" upgrade ursa "$charts/ursa-zone" --reset-then-reuse-values --set dataPlane.image.tag=old; done
roll_out old
judge "while the proxies went back"
for name in east west; do on "${cluster[$name]}" kubectl -n "$shop" delete pod new-caller >/dev/null; done
callers=(east/old-caller west/old-caller)
change_zone west rollback ursa 2
judge "while the hidden zone went back"
change_zone east rollback ursa 1
judge "while the relay went back"
change_global "$FIRST_CHARTS" old --set encryption.existingSecret=ursa-global-key
judge "while the global control plane went back"
once "the mesh runs the last release" has "$steps" ctl upgrade check

# --- Forward again, for production --------------------------------------------------------------------------------------

rm -f "$out/backup-key"
recipient=$("$PROGRAMS/global-cp" backup keys --out "$out/backup-key" 2>/dev/null | grep -o 'age1[a-z0-9]*')
k create secret generic ursa-key --from-literal "key=$(head -c 32 /dev/urandom | base64)" >/dev/null
upgrade_all production=true --set "production=true,backup.recipients={$recipient},encryption.existingSecret=ursa-key"
k create job --from cronjob/ursa-global-backup backup-now >/dev/null
check "the production checklist passes" ctl check --production
result
