#!/usr/bin/env bash
# Installs both charts in the cluster of KUBECONFIG, runs the tests of this folder, and removes what it installed.
#
#   run.sh PROGRAM        the compiled tests; `make kube-check` and `make test-kubernetes` call it
#
# In:    kubectl, helm, and a route to the addresses of Services (ClusterIP), as on a node.
#        The cluster has the images IMAGE (localhost/ursa:VERSION) and SIDECAR (localhost/ursa-proxy:VERSION), and gets SHELL_IMAGE (busybox:1).
#        VALUES and ZONE_VALUES are more arguments of helm, for the global's chart and the zone's.
#        STOP_API and START_API, if given, are commands that freeze the API server and let it go on. START_NODE starts a node that a test has killed.
#        TEST="one two" runs the tests whose names contain one of these words. Those of a module `nightly` run only if a word contains `nightly`.
#        KEEP=1 leaves the installation, and the namespaces of failed tests. The next run takes that installation if its BUILD_ID is the same.
# Out:   a line for each test; last line `N passed, N failed`. Exit 0 if nothing failed, and 2 if the cluster has another mesh.
# Note:  THREADS (4) tests run side by side. Those of a module `disruptive` follow, one at a time.
#        The global control plane is in the namespace NAMESPACE (ursa-check), and the zone in NAMESPACE-zone.
set -euo pipefail
program=${1:?usage: run.sh PROGRAM}
REPOSITORY=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
export REPOSITORY KUBECONFIG=${KUBECONFIG:-$HOME/.kube/config}
passed=0 failed=0

# step NAME: runs one step of the installation, and prints its output only if it fails.
step() {
  local output begun=$SECONDS
  if output=$("$program" --ignored --exact "installation::$1" 2>&1) && [[ $output == *'ok. 1 passed'* ]]; then
    echo "installation::$1: $((SECONDS - begun)) s"
  else
    echo "$output"
    return 1
  fi
}

# run THREADS TEST...: runs the tests, and counts them. A test without a result has failed.
run() {
  [ $# -gt 1 ] || return 0
  local line good=0 begun=$SECONDS
  while IFS= read -r line; do
    case $line in
      'test result: '*) good=$(cut -d ' ' -f 4 <<<"$line") ;;
      ?*) printf '%s\n' "$line" ;;
    esac
  done < <("$program" --ignored --exact --test-threads "$@" 2>&1)
  passed=$((passed + good)) failed=$((failed + $# - 1 - good))
  echo "these tests: $((SECONDS - begun)) s"
}

read -ra words <<<"${TEST:-}"
skip=(--skip installation::)
[[ ${TEST:-} == *nightly* ]] || skip+=(--skip nightly::)
names=$("$program" --list --format terse "${skip[@]}" "${words[@]}" | sed -n 's/: test$//p')
if [[ -z ${STOP_API:-} && $names == *api_server_is_frozen* ]]; then
  echo "SKIPPED the test that freezes the API server: STOP_API is not set"
  names=$(sed /api_server_is_frozen/d <<<"$names")
fi
[ "$names" ] || { echo "run.sh: no test matches TEST=${TEST:-}: \`$program --list\` names them" >&2; exit 1; }
mapfile -t together < <(grep -v disruptive:: <<<"$names")
mapfile -t alone < <(grep disruptive:: <<<"$names")

step refuse_another_mesh || exit 2
finish() {
  ${START_API:-true} || true
  # The Pods of a dead node never end, so their namespaces could not be removed.
  sh -c "${START_NODE:-true}" || true
  [ "${KEEP:-}" ] || step remove
}
trap finish EXIT
if step install; then
  run "${THREADS:-4}" "${together[@]}"
  run 1 "${alone[@]}"
else
  failed=1
fi
trap - EXIT
finish || failed=$((failed + 1))
echo "$passed passed, $failed failed"
[ "$failed" = 0 ]
