# shellcheck shell=bash
# Joins two clusters in one mesh, as the zones east and west, for the checks that source it. Needs $out, a folder.
#
# In:    KUBECONFIGS="one two", kubectl, helm and curl. The clusters reach each other's Services of type LoadBalancer, and so does this machine. They
#        have the images IMAGE (localhost/ursa:VERSION) and SIDECAR (localhost/ursa-proxy:VERSION), and get SHELL_IMAGE (busybox:1). VALUES="--set a=b" are
#        for the global. FIRST_CHARTS names another folder of charts to install from.
# Note:  the global control plane is in the first cluster. All is in namespaces that begin with NAMESPACE (ursa-check), which are removed first and
#        last; KEEP=1 leaves them. A cluster that has a mesh already is refused.
read -r first second <<<"${KUBECONFIGS:-}"
[ -n "${second:-}" ] || { sed -n '2,/^set/s/^# \{0,1\}//p' "$0"; exit 2; }
: "${NAMESPACE:=ursa-check}" "${SHELL_IMAGE:=busybox:1}"
: "${VALUES:=}" "${PATIENCE:=90}"
charts=$(cd "$(dirname "${BASH_SOURCE[0]}")/../charts" && pwd)
# shellcheck source=deploy/kubernetes/lib.sh
source "$charts/../kubernetes/lib.sh"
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
    echo "${0##*/}: the cluster of $at has a mesh already: take another one" >&2
    exit 2
  fi
done
finish() { [ "${KEEP:-}" ] || clean; }
trap finish EXIT

# api METHOD PATH [BODY]: a request of the administrator to the global control plane.
api() { curl -sS --fail-with-body --max-time 20 -k -X "$1" -H "authorization: Bearer $token" -H 'content-type: application/json' "https://$global:5682$2" ${3:+-d "$3"}; }
put() { api PUT "/meshes/default/$1" "$2"; }
get() { api GET "/meshes/default/$1"; }
answers_admin() { token=$(secret ursa-admin-token token) && api GET /meshes/default; }
# client: a Pod in the first cluster that can be told to call.
client() { kubectl -n "$shop" run client --image "$SHELL_IMAGE" --command -- sh -c 'trap exit TERM; while sleep 1; do :; done' >/dev/null; }
answers() { kubectl -n "$shop" exec client -c client -- wget -q -O- "http://$1/" | grep -q "$2"; }
balancer() { address=$(k get service ursa-global -o 'jsonpath={.status.loadBalancer.ingress[0].ip}{.status.loadBalancer.ingress[0].hostname}') && [ -n "$address" ]; }

clean
# shellcheck disable=SC2086  # VALUES holds several words
helm install ursa "${FIRST_CHARTS:-$charts}/ursa-global" -n "$NAMESPACE" --create-namespace --set "$image,replicas=1,zones={east,west},storage.size=1Gi" \
  --set api.service.type=LoadBalancer $VALUES >"$out/helm.log"
check "the global control plane has an address" balancer
global=$address
check "  and answers its administrator" answers_admin
api POST /changesets '[{"type": "AccessRoleBinding", "name": "git", "subjects": [{"type": "User", "name": "git"}], "roles": ["git"]},
  {"type": "AccessRole", "name": "git", "rules": [{"types": ["Mesh", "MeshTimeout", "MeshMultiZoneService"], "access": ["CREATE", "UPDATE", "DELETE"]}]}]' >/dev/null
# install_zone NAME: in the current cluster. The cluster of east may pass global objects up.
install_zone() {
  local objects=""
  kubectl create namespace "$zone" >/dev/null
  on "$first" k get secret "ursa-join-$1" -o yaml | sed "s/namespace: .*/namespace: $zone/" | kubectl apply -f - >/dev/null
  if [ "$1" = east ]; then
    objects=ursa-global-api
    kubectl -n "$zone" create secret generic $objects --from-literal "address=ursa-global.$NAMESPACE.svc:5682" --from-literal "ca.crt=$(secret ursa-admin-token ca.crt)" \
      --from-literal "token=$(api POST /tokens/user '{"name": "git", "groups": [], "validFor": "24h"}')" >/dev/null
  fi
  helm install ursa "${FIRST_CHARTS:-$charts}/ursa-zone" -n "$zone" --set "$image,controlPlane.zone=$1,join.existingSecret=ursa-join-$1,globalObjects.existingSecret=$objects" \
    --set "dataPlane.image.repository=${SIDECAR%:*},dataPlane.image.tag=${SIDECAR##*:}" >"$out/helm.log"
}
for name in east west; do check "  and made the Secret of zone $name" k get secret "ursa-join-$name"; done
install_zone east
on "$second" install_zone west
for at in "$first" "$second"; do
  check "a zone and its ingress are ready" on "$at" kubectl -n "$zone" rollout status deployment --timeout 5s
  on "$at" kubectl create namespace "$shop" >/dev/null
  on "$at" kubectl label namespace "$shop" kuma.io/sidecar-injection=enabled >/dev/null
done
put meshidentities/identity '{"type":"MeshIdentity","mesh":"default","name":"identity","spec":{"selector":{"dataplane":{"matchLabels":{}}},
  "provider":{"type":"Bundled","bundled":{"insecureAllowSelfSigned":true,"autogenerate":{"enabled":true}}}}}' >/dev/null
put meshtrafficpermissions/east '{"type":"MeshTrafficPermission","mesh":"default","name":"east","spec":{"targetRef":{"kind":"Mesh"},
  "rules":[{"default":{"allow":[{"spiffeID":{"type":"Prefix","value":"spiffe://default.east.mesh.local"}}]}}]}}' >/dev/null

# global_timeout NAME TIME [NAMESPACE]: applies a MeshTimeout as a global object.
global_timeout() {
  kubectl apply -f - <<YAML
apiVersion: kuma.io/v1alpha1
kind: MeshTimeout
metadata: { name: $1, namespace: ${3:-$zone}, labels: { ursa.io/scope: global } }
spec: { to: [{ targetRef: { kind: Mesh }, default: { idleTimeout: $2 } }] }
YAML
}
