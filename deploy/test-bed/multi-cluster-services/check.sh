#!/usr/bin/env bash
# Runs the conformance suite of the Multi-Cluster Services API in test clusters 1 and 2.
#
#   KUBECONFIGS="one two" check.sh OUT [FLAG...]        `make test-kubernetes CHECKS=multi-cluster-services` calls it; flags are the suite's
#
# In:    what ../../kubernetes/two-zones.sh needs; Go, dash, socat and OpenBSD's nc, of which it makes the suite's images.
# Out:   OUT/suite.log and OUT/report.yaml; one line for each test, and a count. A test of a feature that Ursa lacks is skipped.
set -euo pipefail
suite=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# shellcheck source=deploy/test-bed/clusters/lib.sh
source "$suite/../clusters/lib.sh"
[ $# -ge 1 ] || usage
mkdir -p "$1"
out=$(cd "$1" && pwd)
shift
module() { go_for_tests -C "$suite" list -m -f '{{.Dir}}' "$1"; }
go_for_tests -C "$suite" test -c -o "$out/suite" .

# One image stands for both of the suite's, because no registry can be reached.
root=$out/image
rm -rf "$root"
mkdir -p "$root"/usr/{bin,sbin}
ln -s usr/bin "$root/bin"
cp "$(command -v busybox)" "$(command -v socat)" "$root/usr/bin/"
cp "$(command -v nc.openbsd)" "$root/usr/bin/nc"
for applet in sh awk grep nslookup sleep tail tr; do ln -s busybox "$root/usr/bin/$applet"; done
# The clients run the first sh of the PATH. BusyBox's would prefer its own nc, which lacks their options.
cp "$(command -v dash)" "$root/usr/sbin/sh"
"$HERE/../../images/libraries.sh" "$root" "$root"/usr/bin/{socat,nc}
"$HERE/../../images/image.py" "$out/image.tar" localhost/socat:1 "$root" 0 sh
read -ra images < <(grep -ohP 'Image: *"\K[^"]+' "$(module sigs.k8s.io/mcs-api/conformance)/k8s_objects.go" | sort -u | sed 's|^|docker.io/|' | xargs)
for n in 1 2; do
  "$HERE/in.sh" $n ctr images import "$out/image.tar" >/dev/null
  "$HERE/in.sh" $n ctr images tag --force localhost/socat:1 "${images[@]}" >/dev/null
  "$HERE/in.sh" $n kubectl apply --server-side -f "$(module sigs.k8s.io/mcs-api)/config/crd" -f "$suite/sidecars.yaml" >/dev/null
done

# shellcheck source=deploy/kubernetes/two-zones.sh
source "$HERE/../../kubernetes/two-zones.sh"
put meshtrafficpermissions/west '{"type":"MeshTrafficPermission","mesh":"default","name":"west","spec":{"targetRef":{"kind":"Mesh"},
  "rules":[{"default":{"allow":[{"spiffeID":{"type":"Prefix","value":"spiffe://default.west.mesh.local"}}]}}]}}' >/dev/null
lacking='SRV|EndpointSlice in the service|domain for a headless'
(cd "$out" && KUBECONFIG=$first:$second ./suite --contexts c1,c2 -test.timeout 60m --ginkgo.no-color --ginkgo.v --ginkgo.json-report suite.json \
  --ginkgo.skip "$lacking" --organization ursa --project ursa --version unreleased --url https://ursa.example "$@" >suite.log 2>&1) || true
while read -r state name; do
  [ "$state" = skipped ] || PATIENCE=0 check "$name" [ "$state" = passed ]
done < <(jq -r '.[].SpecReports[] | select(.LeafNodeType == "It" or .State != "passed") | [.State, (.ContainerHierarchyTexts // [])[], .LeafNodeText] | join(" ")' "$out/suite.json")
check "the suite has run" [ -s "$out/suite.json" ]
check_at_rest api GET /_in-effect
result
