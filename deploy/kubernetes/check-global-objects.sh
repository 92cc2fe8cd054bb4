#!/usr/bin/env bash
# Checks the resources of the global control plane as objects of one cluster: who may write them, writes by hand, deletions, and a cluster that
# loses its objects.
#
#   KUBECONFIGS="one two" check-global-objects.sh [OUT]        `make test-kubernetes CHECKS=global-objects` calls it
#
# In:    what two-zones.sh needs.
# Out:   one line for each check, and a count. Exit 0 if nothing failed.
set -euo pipefail
out=${1:-target/kube-check-global-objects}
# shellcheck source=deploy/kubernetes/two-zones.sh
source "$(dirname "${BASH_SOURCE[0]}")/two-zones.sh"

z() { kubectl -n "$zone" "$@"; }
is() { z wait --for "condition=$1" "${@:2}" --timeout 5s; }
reason() { z get "$1" -o 'jsonpath={.status.conditions[?(@.type=="Ready")].reason}: {.status.conditions[?(@.type=="Ready")].message}'; }
by_hand() { put "meshtimeouts/a$1" '{"type":"MeshTimeout","mesh":"default","name":"a","spec":{"to":[{"targetRef":{"kind":"Mesh"},"default":{"idleTimeout":"99s"}}]}}'; }
names() { get meshtimeouts | jq -j '.items[] | select(.labels["ursa.io/cluster"]) | .name'; }
revisions() { z get meshtimeouts -l ursa.io/scope -o 'jsonpath={.items[*].status.conditions[0].message}' | grep -o 'Revision [0-9]*' | sort -u | wc -l; }

for name in a b c; do global_timeout $name 7s >/dev/null; done
check "three objects are in all zones" is InAllZones meshtimeout/a meshtimeout/b meshtimeout/c
check "  by one changeset" has '^1$' revisions
check "a namespace cannot write one" refused "write it in namespace $zone" global_timeout d 7s "$shop"
check "  nor can the other cluster" refused "has no token" on "$second" global_timeout d 7s
check "a write by hand is told the owner" refused "the cluster of zone east owns" by_hand ""
by_hand "?force=true" >/dev/null
z annotate meshtimeout b note=wakes-the-zone >/dev/null
check "  a forced one holds, and the object says so" has ^Overridden reason meshtimeout/a
global_timeout a 8s >/dev/null
check "  until the object changes" has '"8s"' get meshtimeouts/a

z apply -f - >/dev/null <<YAML
apiVersion: kuma.io/v1alpha1
kind: MeshMultiZoneService
metadata: { name: web, labels: { ursa.io/scope: global } }
spec: { selector: { meshService: { matchLabels: { kuma.io/display-name: web } } }, ports: [{ port: 80, appProtocol: http }] }
---
apiVersion: kuma.io/v1alpha1
kind: Mesh
metadata: { name: default, labels: { ursa.io/scope: global, team: platform } }
YAML
check "a MeshMultiZoneService and the Mesh are objects too" is InAllZones meshmultizoneservice/web mesh/default
check "  and the zone keeps its own copy of the Mesh" has '^mesh.kuma.io/default-' kubectl get meshes -l team=platform -o name
z apply -f - >/dev/null <<YAML
apiVersion: kuma.io/v1alpha1
kind: MeshRetry
metadata: { name: forbidden, labels: { ursa.io/scope: global } }
spec: { to: [{ targetRef: { kind: Mesh }, default: { http: { numRetries: 1 } } }] }
YAML
check "the token's role limits the cluster" has '^Refused.*403' reason meshretry/forbidden
z delete meshretry/forbidden meshtimeout/c mesh/default >/dev/null
check "a deleted object is deleted at the global" has '^ab$' names
check "  but not a Mesh, which an event names" has 'GlobalResourcesKept.*Mesh/default' z events

z scale deployment ursa-zone-cp --replicas 0 >/dev/null
check "the zone's control plane has stopped" z wait --for delete pod -l ursa.io/active --timeout 5s
z delete meshtimeout b >/dev/null
z scale deployment ursa-zone-cp --replicas 1 >/dev/null
check "  a deletion in that time is not lost" has '^a$' names
kubectl delete crd meshtimeouts.kuma.io >/dev/null
check "a cluster that loses a CRD deletes nothing, and says so" has 'GlobalResourcesKept.*MeshTimeout/default/a' z events
helm uninstall ursa -n "$zone" >/dev/null
kubectl delete namespace "$zone" >/dev/null
definitions | xargs kubectl delete >/dev/null
install_zone east
check "  nor does one that comes back empty" has 'GlobalResourcesKept.*MeshMultiZoneService/default/web' z events
check "  so its resources are still there" has '^a$' names
global_timeout a 9s >/dev/null
check "  and it takes them over again" is InAllZones meshtimeout/a

check_at_rest api GET /_in-effect
result
