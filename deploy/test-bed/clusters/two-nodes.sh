#!/usr/bin/env bash
# Drains the second node of a test cluster, and kills it, under calls: chaos-tests/cluster/tests/it/nightly/two_nodes.rs.
#
#   two-nodes.sh N PROGRAMS OUT        `make test-kubernetes CHECKS=nodes` calls it
#
# In:    cluster N with NODES=2 and Ursa's images; PROGRAMS, the folder with cluster-tests and echo-workload; what chaos-tests/cluster/run.sh reads.
# Out:   the number and time of the failed calls; last line `N passed, N failed`.
set -euo pipefail
# shellcheck source=deploy/test-bed/clusters/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
[ $# = 3 ] || usage
cluster "$1"
programs=$2 root=$3/echo-image
"$HERE/up.sh" "${N}b"

export ECHO_IMAGE=localhost/echo:test
rm -rf "$root"
install -D -s "$programs/echo-workload" "$root/usr/bin/echo-workload"
"$HERE/../../images/libraries.sh" "$root" "$programs/echo-workload"
"$HERE/../../images/image.py" "$root.tar" "$ECHO_IMAGE" "$root" 1000 echo-workload
for node in "$N" "${N}b"; do "$HERE/in.sh" "$node" ctr images import "$root.tar" >/dev/null; done

# The global control plane has one Pod here, which must not land on the second node. Each test uncordons that node.
"$HERE/in.sh" "$N" kubectl cordon "${NAME}b"
export SECOND_NODE=${NAME}b KILL_NODE="${HERE@Q}/down.sh ${N}b" START_NODE="${HERE@Q}/up.sh ${N}b"
export ZONE_VALUES="--set cni.enabled=true ${ZONE_VALUES:-}" TEST=nightly::two_nodes${TEST:+::$TEST} THREADS=1 RUST_TEST_NOCAPTURE=1
# Only the network is the first node's: the tests must see the machine's processes to kill the second node.
KUBECONFIG=$STATE/conf/admin.kubeconfig PATH=$BIN:$PATH exec nsenter --net="/run/netns/$NS" "$HERE/../../../chaos-tests/cluster/run.sh" "$programs/cluster-tests"
