#!/usr/bin/env bash
# Runs the checks of both charts in test clusters 1 and 2: each chart by itself, at the same time, and what docs/start/install-kubernetes.md says; then two clusters in
# one mesh.
#
#   test.sh PROGRAMS ENVOY [OUT]        `make test-kubernetes` calls it
#
# In:    PROGRAMS, the folder with the programs of Ursa, chaos and cluster-tests among them; what build.sh made. CHECKS="zone zones" leaves out the others.
#        The checks cert-manager, nodes, production, first-hour, application, migration, global-objects, ecosystem, argo-cd, multi-cluster-services,
#        upgrade and upgrade-command run only if named.
#        The check zone is chaos-tests/cluster/run.sh, and TEST chooses among its tests. CLUSTER=N runs zone, cni, cert-manager, nodes, application, argo-cd and migration in cluster N,
#        global and docs in the next one, and production, first-hour, ecosystem and upgrade-command in both.
#        LONG=1 adds the faults under writes to the check global, and lets cni start 20 Pods at once instead of 8.
# Out:   a line for each check; last line `N passed, N failed`. Exit 0 if nothing failed.
# Note:  it starts the clusters that the checks need. Those that ran before go on, the others are taken down again. KEEP=1 leaves them, and what was
#        installed. A later run of the check zone installs anew only if the programs or the charts have changed. If CI is set, it refuses a running cluster.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
[ $# -ge 2 ] || usage
as_root "$@"
programs=$1 envoy=$2 out=${3:-target/test-kubernetes}
charts=$HERE/../../kubernetes
: "${CHECKS:=global docs cni zone zones}" "${CLUSTER:=1}"
next=$((CLUSTER % 9 + 1))
# The check zone takes longer than global and docs together, so cni follows those two if they run.
cni_cluster=$CLUSTER
[[ " $CHECKS " != *" docs "* ]] || cni_cluster=$next
mkdir -p "$out"

clusters=() started=() imports=()
for check in $CHECKS; do
  case $check in
    cni) clusters+=("$cni_cluster") ;;
    zone | cert-manager | application | argo-cd | migration) clusters+=("$CLUSTER") ;;
    nodes) clusters+=("$CLUSTER") && export NODES=2 ;;
    global | docs) clusters+=("$next") ;;
    production | first-hour | ecosystem | upgrade-command) clusters+=("$CLUSTER" "$next") ;;
    zones | global-objects | multi-cluster-services | upgrade) clusters+=(1 2) ;;
    *) die "CHECKS names '$check', which is no check" ;;
  esac
done
mapfile -t clusters < <(printf '%s\n' "${clusters[@]}" | sort -u)
for n in "${clusters[@]}"; do
  cluster "$n"
  if ! node_pid >/dev/null; then
    started+=("$n")
  elif [ "${CI:-}" ]; then
    die "cluster $n runs already, and CI needs an empty one: end it with $HERE/down.sh $n"
  fi
done
finish() {
  local status=$? job jobs patience=60
  [ "$status" = 0 ] || keep_logs "$out" "${clusters[@]}"
  jobs=$(jobs -p)
  for job in $jobs; do kill -- "-$job" 2>/dev/null || true; done
  # Interrupted, checks remove what they have installed: that matters where clusters go on.
  [ ${#started[@]} != ${#clusters[@]} ] || patience=1
  for job in $jobs; do
    while kill -0 -- "-$job" 2>/dev/null && [ $((patience--)) -gt 0 ]; do sleep 1; done
    kill -KILL -- "-$job" 2>/dev/null || true
  done
  [ "${KEEP:-}" ] || [ ${#started[@]} = 0 ] || "$HERE/down.sh" "${started[@]}"
}
trap finish EXIT
trap 'exit 1' INT TERM

set -m                                       # each job below is a process group, which can be ended as a whole
"$HERE/up.sh" "${clusters[@]}" &
# Each node and OUT note which programs their images have, so that a later run with the same programs skips these steps.
build=$(cat "$programs"/{global-cp,zone-cp,dataplane,zone-ingress,ursa-cni} "$envoy" "$HERE"/../../images/{build.sh,image.py} | cksum)
if [ "$(cat "$out/images/build" 2>/dev/null)" != "$build" ]; then
  rm -f "$out/images/build"
  PREFIX=localhost/ TAG=test "$HERE/../../images/build.sh" "$programs" "$out/images" "$envoy"
  echo "$build" >"$out/images/build"
fi
wait $!
for n in "${clusters[@]}" "${clusters[@]/%/b}"; do
  cluster "$n"
  [ ! "$SECOND" ] || node_pid >/dev/null || continue
  "$HERE/in.sh" "$n" sh -c 'imported() { cat "$0/build"; ctr images ls | grep -o "^localhost/ursa.* sha256:[0-9a-f]*"; }
    imported | cmp -s - /run/ursa-images && exit
    for image in "$0"/*.tar; do ctr images import "$image" >/dev/null || exit; done
    ctr images tag --force localhost/ursa-proxy:test localhost/ursa-proxy:next >/dev/null || exit
    imported >/run/ursa-images' "$out/images" &
  imports+=($!)
done
for import in "${imports[@]}"; do wait "$import"; done

export IMAGE=localhost/ursa:test SIDECAR=localhost/ursa-proxy:test SHELL_IMAGE=localhost/probe:1
export VALUES="--set storage.initOwner=true" ZONE_VALUES=${ZONE_VALUES:-}
if awkward volumes restricted; then VALUES=; fi
if awkward restricted; then ZONE_VALUES="--set cni.enabled=true $ZONE_VALUES"; fi
if awkward firewall; then ZONE_VALUES="--set controlPlane.webhooks.port=10250 $ZONE_VALUES"; fi
[ "${LONG:-}" ] || export SHORT=1 PODS=${PODS:-8}
global() { "$HERE/in.sh" "$next" "$charts/check.sh" "$programs/chaos" "$out/global"; }
docs() { "$HERE/in.sh" "$next" "$charts/check-docs.sh" "$out/docs"; }
zone() {
  local api
  api=$("$HERE/in.sh" "$CLUSTER" pgrep -x kube-apiserver) || return
  BUILD_ID="$build $({ find "$HERE/../../charts" -type f | sort | xargs cat; echo "${ZONE_VALUES:-}"; } | cksum)" STOP_API="kill -STOP $api" START_API="kill -CONT $api" \
    "$HERE/in.sh" "$CLUSTER" "$HERE/../../../chaos-tests/cluster/run.sh" "$programs/cluster-tests"
}
cni() { KILL_AGENT="pkill -KILL -f ^dataplane.cni-agent" KILL_PODS="pkill -KILL -x pause|dataplane|zone-cp" "$HERE/in.sh" "$cni_cluster" "$charts/check-cni.sh" "$out/cni"; }
nodes() { "$HERE/two-nodes.sh" "$CLUSTER" "$programs" "$out"; }
cert-manager() { "$HERE/in.sh" "$CLUSTER" "$charts/check-cert-manager.sh" "$out/cert-manager"; }
# follow_manual MODULE FIRST [SECOND]: a nightly test in empty clusters, whose contexts get the names that the manual uses.
follow_manual() {
  local work
  work=$(realpath -m "$out/$1") && rm -rf "$work" && mkdir -m 700 "$work" || return
  sed "/^current-context\|^contexts/s/ c$CLUSTER/ $2/" "$TOP/state/c$CLUSTER/conf/admin.kubeconfig" >"$work/$2"
  [ $# = 2 ] || sed "/^current-context\|^contexts/s/ c$next/ $3/" "$TOP/state/c$next/conf/admin.kubeconfig" >"$work/$3"
  WORK=$work REPOSITORY=$HERE/../../.. PATH=$(realpath "$programs"):$PATH "$HERE/in.sh" lan env "KUBECONFIG=$work/$2${3:+:$work/$3}" \
    cluster-tests --ignored --nocapture "nightly::$1::" | sed -uE '/^$/d; s/^test result: .* ([0-9]+ passed); ([0-9]+ failed);.*/\1, \2/'
}
# It leaves its installation.
production() { follow_manual production one east; }
first-hour() { follow_manual first_hour east west; }
application() {
  "$HERE/../shop/image.sh" "$CLUSTER" "$out/shop" && go_for_tests -C "$HERE/../flux" build -o "$(realpath "$out")/flux-apply" . &&
    FLUX_APPLY=$(realpath "$out/flux-apply") follow_manual first_hour_application east
}
ecosystem() {
  "$HERE/../shop/image.sh" "$CLUSTER" "$out/shop" && "$HERE/in.sh" "$next" ctr images import "$out/shop/shop.tar" >/dev/null &&
    "$HERE/../ecosystem/tools.sh" "$out/tools" "$CLUSTER" "$next" && TOOLS=$(realpath "$out/tools") follow_manual ecosystem east west
}
argo-cd() { "$HERE/../ecosystem/tools.sh" "$out/tools" && TOOLS=$(realpath "$out/tools") follow_manual argo_cd east; }
migration() { "$HERE/kuma-images.sh" "$CLUSTER" "$KUMA" "$envoy" "$out/kuma" && PATH=$(realpath "$(dirname "$KUMA")"):$PATH follow_manual migration east; }
# The images also get the names of this release and of the one before it, in a registry of their own.
upgrade-command() {
  local n image new old
  new=$(sed -n 's/^appVersion: //p' "$HERE/../../charts/ursa-zone/Chart.yaml")
  old=$(awk -F . '{ print $1 "." $2 - 1 ".0" }' <<<"$new")
  for n in "$CLUSTER" "$next"; do
    for image in ursa ursa-proxy; do
      "$HERE/in.sh" "$n" ctr images tag --force "localhost/$image:test" "localhost/released/$image:"{"$old","$new",pinned} >/dev/null || return
    done
  done
  OLD=$old follow_manual upgrade_command east west
}
# in_both SCRIPT OUT: a check of two clusters. It need not clean up in clusters that end with it; the next check does so first.
in_both() { KEEP=${KEEP:-$([ ${#started[@]} != ${#clusters[@]} ] || echo 1)} KUBECONFIGS="$TOP/state/c1/conf/admin.kubeconfig $TOP/state/c2/conf/admin.kubeconfig" "$HERE/in.sh" lan "$@"; }
zones() { in_both "$charts/check-zones.sh" "$out/zones"; }
global-objects() { in_both "$charts/check-global-objects.sh" "$out/global-objects"; }
upgrade() { "$HERE/last-release.sh" "$envoy" "$out/last-release" && PROGRAMS=$programs in_both "$charts/check-upgrade.sh" "$out/upgrade"; }
multi-cluster-services() {
  # The check runs in a network that reaches no module proxy.
  go_for_tests -C "$HERE/../multi-cluster-services" list -deps -test . >/dev/null || return
  in_both "$HERE/../multi-cluster-services/check.sh" "$out/multi-cluster-services"
}
# run CHECK: keeps its output. If it ends before it has counted, this is a failure.
run() {
  local begun=$SECONDS
  "$1" >"$out/$1.log" 2>&1 || true
  tail -n 1 "$out/$1.log" | grep -qE '^[0-9]+ passed, [0-9]+ failed$' || printf 'FAILED  it ended early\n0 passed, 1 failed\n' >>"$out/$1.log"
  printf '\n--- %s, %d s\n' "$1" $((SECONDS - begun))
  cat "$out/$1.log"
}

rm -f "$out"/*.log
# chosen CHECK...: those that CHECKS names, one after the other.
chosen() {
  local check
  for check; do [[ " $CHECKS " != *" $check "* ]] || run "$check" </dev/null; done
}
cni_in() { [ "$1" != "$cni_cluster" ] || echo cni; }
chosen global docs $(cni_in "$next") &
chosen zone $(cni_in "$CLUSTER") cert-manager nodes &
wait
chosen migration application argo-cd ecosystem first-hour upgrade-command production zones global-objects multi-cluster-services upgrade &
wait
tail -qn 1 "$out"/*.log | awk '{ passed += $1; failed += $3 } END { printf "\n%d passed, %d failed\n", passed, failed; exit passed == 0 || failed > 0 }'
