#!/usr/bin/env bash
# Joins a Kubernetes cluster to a mesh as a zone, and checks that its resources and those of the mesh stay the same, whatever is lost; then that
# Pods get their sidecars, and call each other through them.
#
#   check-zone.sh [OUT]        `make kube-check` calls it
#
# In:    as for check.sh, and jq. Addresses of Services (ClusterIP) are reached from here, as on a node. STOP_API and START_API, if given, are commands that
#        make the API server silent and let it go on.
#        The cluster has the image SIDECAR (localhost/ursa-proxy:0.1.0), and gets SHELL_IMAGE (busybox:1) for the Pods that call each other.
# Out:   one line for each check, and a count. Exit 0 if nothing failed.
# Note:  the global control plane is in namespace NAMESPACE (ursa-check), the zone in NAMESPACE-zone, objects of users in NAMESPACE-shop.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
out=${1:-target/kube-check}
: "${NAMESPACE:=ursa-check}" "${IMAGE:=localhost/ursa:0.1.0}" "${VALUES:=}" "${PATIENCE:=60}" "${STOP_API:=}" "${START_API:=}"
: "${SIDECAR:=localhost/ursa-proxy:0.1.0}" "${SHELL_IMAGE:=busybox:1}"
source "$here/lib.sh"
zone=$NAMESPACE-zone shop=$NAMESPACE-shop image=image.repository=${IMAGE%:*},image.tag=${IMAGE##*:}

# definitions OURS: the kinds of a mesh that this check has installed (yes), or somebody else (no).
definitions() {
  kubectl get crd -o 'jsonpath={range .items[*]}{.metadata.name} {.metadata.annotations.meta\.helm\.sh/release-namespace}{"\n"}{end}' |
    awk -v ours="$1" -v zone="$zone" '$1 ~ /\.kuma\.io$/ && ($2 == zone) == (ours == "yes") { print $1 }'
}

clean() {
  helm uninstall ursa other -n "$zone" --ignore-not-found >/dev/null 2>&1 || true
  helm uninstall ursa -n "$NAMESPACE" --ignore-not-found >/dev/null 2>&1 || true
  kubectl delete namespace "$NAMESPACE" "$zone" "$shop" --ignore-not-found --wait >/dev/null
  # They stay when the chart goes.
  definitions yes | xargs -r kubectl delete crd >/dev/null
  kubectl delete crd -l ursa.io/check=true --ignore-not-found >/dev/null
}

installed=$(definitions no)
if [ "$installed" ]; then
  echo "check-zone.sh: this cluster has a mesh already (kubectl get kuma --all-namespaces): take another one" >&2
  exit 2
fi

finish() {
  [ -z "$START_API" ] || $START_API || true
  [ "${KEEP:-}" ] || clean
}
trap finish EXIT

# install_zone [RELEASE [FLAG]]
install_zone() {
  helm upgrade --install "${1:-ursa}" ${2:+"$2"} "$here/../charts/ursa-zone" -n "$zone" --set "$image,controlPlane.zone=east,join.existingSecret=ursa-join-east" \
    --set "dataPlane.image.repository=${SIDECAR%:*},dataPlane.image.tag=${SIDECAR##*:}" >"$out/helm.log"
}
ready() { kubectl -n "$zone" rollout status deployment/ursa-zone-cp --timeout 5s; }
api() { curl -sSf --max-time 20 -k -H "authorization: Bearer $token" "$@"; }
at_global() { api "https://$global:5682$1"; }
at_zone() { token=$zone_token api "https://$local:5682$1"; }
address() { kubectl -n "$1" get service "$2" -o 'jsonpath={.spec.clusterIP}'; }
put_timeout() {
  api -X PUT -H 'content-type: application/json' "https://$global:5682/meshes/default/meshtimeouts/$1" \
    -d "{\"type\":\"MeshTimeout\",\"mesh\":\"default\",\"name\":\"$1\",\"spec\":{\"to\":[{\"targetRef\":{\"kind\":\"Mesh\"},\"default\":{\"idleTimeout\":\"$2\"}}]}}"
}
# apply FIELD TIME [FLAG]: what a user writes; FIELD is `default`, unless it has a typo.
apply() {
  kubectl apply ${3:+"$3"} -f - <<YAML
apiVersion: kuma.io/v1alpha1
kind: MeshTimeout
metadata: { name: slow, namespace: $shop, labels: { kuma.io/mesh: default } }
spec: { to: [{ targetRef: { kind: Mesh }, $1: { idleTimeout: $2 } }] }
YAML
}
synced() { kubectl -n "$zone" get meshtimeouts -o 'jsonpath={range .items[*]}{.metadata.name}={.spec.to[0].default.idleTimeout}{"\n"}{end}'; }
count() { [ "$(synced | grep -c "^many-.*=$1\$")" = 60 ]; }
# Only made by Helm and not installed: the cluster does not have the kinds of the Prometheus operator.
monitored() {
  local on=monitoring.podMonitor.enabled=true all=$out/monitoring.yaml
  helm template ursa "$here/../charts/ursa-global" --set "$on" >"$all" &&
    helm template east "$here/../charts/ursa-zone" --set "controlPlane.zone=east,$on,monitoring.podMonitor.sidecarPort=5670" >>"$all" &&
    helm template monitoring "$here/../monitoring" >>"$all" &&
    [ "$(grep -c '^kind: PodMonitor' "$all") $(grep -c 'alert: Ursa' "$all") $(grep -c 'grafana_dashboard: "1"' "$all")" = "3 $(grep -c 'alert: Ursa' "$here/../monitoring/alerts.yaml") 4" ]
}
kill_zone() { kubectl -n "$zone" delete pod -l app.kubernetes.io/name=ursa-zone --grace-period 0 --force >/dev/null 2>&1; }

# namespaces CHART VALUES: the namespace into which `helm template | kubectl apply` would put each object.
namespaces() {
  helm template ursa "$here/../charts/$1" -n "$zone" --set "$2" | kubectl apply --dry-run=client -f - -o 'jsonpath={.items[*].metadata.namespace}'
}

check "the charts make monitors, alerts and dashboards" monitored
check "  and name the namespace of each object" lacks default namespaces ursa-zone controlPlane.zone=east,cni.enabled=true,crds.install=false
check "    in both charts" lacks default namespaces ursa-global backup.schedule=
clean
for namespace in "$zone" "$shop"; do kubectl create namespace "$namespace" >/dev/null; done
# shellcheck disable=SC2086  # VALUES holds several words
helm install ursa "$here/../charts/ursa-global" -n "$NAMESPACE" --create-namespace --set "$image,replicas=1,zones={east},storage.size=1Gi" $VALUES >"$out/helm.log"
check "the global control plane has made the zone's Secret" k get secret ursa-join-east
k get secret ursa-join-east -o yaml | sed "s/namespace: .*/namespace: $zone/" | kubectl apply -f - >/dev/null
install_zone
check "the zone is ready" ready
check "  which notes its administrator's token" kubectl -n "$zone" get secret admin-user-token
token=$(secret ursa-admin-token token) global=$(address "$NAMESPACE" ursa-global) local=$(address "$zone" ursa-zone-cp)
zone_token=$(NAMESPACE=$zone secret admin-user-token value)
check "  and online" has '"total":1' at_global /zones
check "the mesh's policies are objects" has mesh-timeout-all-default synced

# Until the Service leads to the Pod, the API server takes what it cannot ask about.
check "a typo is refused, with the right name" refused 'did you mean "default"' apply defualt 20s --dry-run=server
check "a policy is taken" apply default 20s
check "  and reaches the global" has '"idleTimeout":"20s"' at_global /meshes/default/meshtimeouts
put_timeout all 33s >/dev/null
check "a change at the global reaches the cluster" has "^all-.*=33s" synced
check "  where it cannot be deleted" refused "change it there" kubectl -n "$zone" delete meshtimeouts --all

# etcd takes 1.5 MiB. Nobody is called `nobody`, so that no Envoy gets it.
python3 -c 'import json; print(json.dumps({"type": "MeshAccessLog", "mesh": "default", "name": "big", "spec": {
  "targetRef": {"kind": "Dataplane", "labels": {"app": "nobody"}}, "to": [{"targetRef": {"kind": "Mesh"}, "default": {"backends": [
    {"type": "File", "file": {"path": "/dev/null", "format": {"type": "Plain", "plain": "x" * 1800000}}}]}}]}}))' >"$out/big.json"
check "a policy that the cluster never takes is taken at the global" api -X PUT -H 'content-type: application/json' -d "@$out/big.json" \
  "https://$global:5682/meshes/default/meshaccesslogs/big"
check "  and reaches the zone" has '"name":"big-' at_zone /meshes/default/meshaccesslogs
write_in_zone() {
  token=$zone_token api -X PUT -H 'content-type: application/json' "https://$local:5682/meshes/default/meshretries/own" \
    -d '{"type":"MeshRetry","mesh":"default","name":"own","labels":{"kuma.io/origin":"zone"},"spec":{"to":[{"targetRef":{"kind":"Mesh"},"default":{"http":{"numRetries":1}}}]}}'
}
check "  where others are written as before" write_in_zone
check "  and an event says why it is not in the cluster" has "does not take it" kubectl -n "$zone" get events -o 'jsonpath={.items[*].message}'

for i in $(seq 60); do put_timeout "many-$i" 1s >/dev/null; done
check "60 policies are there" count 1s
for i in $(seq 60); do
  put_timeout "many-$i" 2s >/dev/null
  [ "$i" != 30 ] || kill_zone
done
check "  and their changes, though the Pod was killed in the middle" count 2s
check "  which is ready again" ready
check "  and has the user's policy" has '"name":"slow.' at_zone /meshes/default/meshtimeouts

if [ "$STOP_API" ]; then
  $STOP_API
  put_timeout all 44s >/dev/null
  check "the API server is silent: a change reaches the zone all the same" has '"idleTimeout":"44s"' at_zone /meshes/default/meshtimeouts
  $START_API
  check "  and the cluster when it answers" has "^all-.*=44s" synced
fi

helm uninstall ursa -n "$zone" --wait >/dev/null
check "policies stay when the chart goes" count 2s
kubectl -n "$zone" delete configmap ursa-zone-state >/dev/null
apply default 55s >/dev/null
put_timeout all 46s >/dev/null
install_zone
check "installed again, it is ready" ready
local=$(address "$zone" ursa-zone-cp)   # a new Service. Not asked for at each call: the API server is silent at one
check "  has what changed at the global" has "^all-.*=46s" synced
check "  and what changed in the cluster" has '"idleTimeout":"55s"' at_global /meshes/default/meshtimeouts
kubectl -n "$shop" delete meshtimeout slow >/dev/null
check "what is deleted in the cluster goes at the global" lacks 55s at_global /meshes/default/meshtimeouts

# --- Pods --------------------------------------------------------------------------------------------------------------

s() { kubectl -n "$shop" "$@"; }
# call [TIMES]: how many calls of the client to the Service fail. Without a number, one that must not.
call() { s exec client -c app -- sh -c "n=0; for i in \$(seq ${1:-1}); do wget -q -O- http://web/ >/dev/null 2>&1 || n=\$((n+1)); done; echo \$n"; }
calls() { [ "$(call)" = 0 ]; }
# all_answer: every Pod of web lets the client in. The calls go to the Pods in turn.
all_answer() { [ "$(call 20)" = 0 ]; }
# response PATH: prints the status line and the headers with which web answers the client.
response() { s exec client -c app -- sh -c "wget -S -O- http://web$1 2>&1 || true"; }
# calls_pod: at the port of the Service, which is not that of the Pod.
calls_pod() { s exec client -c app -- wget -q -O- "http://$(s get pods -l app=web -o 'jsonpath={.items[0].status.podIP}')/"; }
# stands_in: another Pod than before is active, and answers.
stands_in() {
  local now
  now=$(kubectl -n "$zone" get lease ursa-zone-cp -o 'jsonpath={.spec.holderIdentity}') && [ -n "$now" ] && [ "$now" != "$active" ] && at_zone /meshes >/dev/null
}
no_refusals() { local refused; refused=$(s get events --field-selector reason=ConfigRefused -o 'jsonpath={.items[*].message}') && echo "$refused" && [ -z "$refused" ]; }
pods_ready() { [ "$(s get pods -l app=web --field-selector status.phase=Running --no-headers | grep -c ' 2/2 ')" -ge "$1" ]; }

kubectl label namespace "$shop" kuma.io/sidecar-injection=enabled >/dev/null
# The Service has led to the new Pod for a moment only.
check "a Pod would get a sidecar" has kuma-sidecar s run probe --image "$SHELL_IMAGE" --dry-run=server -o yaml
kubectl -n "$zone" apply -f - >/dev/null <<YAML
apiVersion: kuma.io/v1alpha1
kind: ContainerPatch
metadata: { name: larger }
spec: { sidecarPatch: [{ op: replace, path: /resources/limits/memory, value: '"1234Mi"' }] }
YAML
probe() { s run probe --image "$SHELL_IMAGE" --annotations "kuma.io/container-patches=$1" --dry-run=server -o yaml; }
check "  which a ContainerPatch changes" has 1234Mi probe larger
check "    if there is one" refused "there is no ContainerPatch none" probe none
check "  and a warning about an annotation without effect" has "kuma.io/tags has no effect" \
  sh -c "kubectl -n '$shop' run probe --image '$SHELL_IMAGE' --annotations kuma.io/tags=a --dry-run=server 2>&1"
s create rolebinding team --clusterrole admin --user team >/dev/null
check "the administrator of a namespace reads its policies" s get meshtimeouts --as team
check "  and writes none, until the chart allows it" refused no s auth can-i create meshtimeouts --as team

# The chart has the webhook objects without webhooks, and `kubectl replace` of its files makes them so again.
webhooks=ursa-zone-cp.$zone
for kind in mutating validating; do
  kubectl get "${kind}webhookconfiguration" "$webhooks" -o json |
    jq 'del(.webhooks) | .metadata |= {name, labels, annotations}' >"$out/$kind.json"
done
# webhook_events REASON: prints the messages of the control plane's events.
webhook_events() { kubectl -n "$zone" get events --field-selector "reason=$1" -o 'jsonpath={.items[*].message}'; }
kubectl -n "$zone" delete events --field-selector involvedObject.kind=Service >/dev/null
check "the control plane may watch its webhooks" kubectl auth can-i watch "mutatingwebhookconfigurations/$webhooks" \
  --as "system:serviceaccount:$zone:ursa-zone-cp"
kubectl replace -f "$out/mutating.json" -f "$out/validating.json" >/dev/null
check "  and says that it has restored them after kubectl replace" has MutatingWebhook webhook_events WebhooksRestored
check "    in both objects" has ValidatingWebhook webhook_events WebhooksRestored
check "    so a Pod would get a sidecar" has 1234Mi probe larger
check "    and a typo is refused" refused 'did you mean "default"' apply defualt 20s --dry-run=server
kubectl delete -f "$out/mutating.json" >/dev/null
check "  and tells of a deleted object" has "MutatingWebhookConfiguration $webhooks does not exist" webhook_events WebhooksMissing
kubectl create -f "$out/mutating.json" >/dev/null
check "    which it fills in when it is back" has 1234Mi probe larger

web hello | s apply -f - >/dev/null
s apply -f - >/dev/null <<YAML
apiVersion: v1
kind: Pod
metadata: { name: client, labels: { app: client } }
spec: { terminationGracePeriodSeconds: 1, containers: [{ name: app, image: $SHELL_IMAGE, command: [sh, -c, "while sleep 1; do :; done"] }] }
YAML
check "Pods of the mesh are ready, with their sidecars" pods_ready 2
check "  and one calls the other by the name of its Service" calls
check "  whose state kubectl shows" has "web .* east .* Available  *2 " s get meshservice web
kubectl -n "$zone" apply -f - >/dev/null <<YAML
apiVersion: kuma.io/v1alpha1
kind: MeshIdentity
metadata: { name: identity, labels: { kuma.io/mesh: default } }
spec: { selector: { dataplane: { matchLabels: {} } }, provider: { type: Bundled, bundled: { insecureAllowSelfSigned: true, autogenerate: { enabled: true } } } }
YAML
check "with identities nobody may call without a permission" has "HTTP/1.1 403" response /
# permit NAMESPACE: everybody may call whoever this namespace may decide about.
permit() {
  kubectl -n "$1" apply -f - <<YAML
apiVersion: kuma.io/v1alpha1
kind: MeshTrafficPermission
metadata: { name: all, labels: { kuma.io/mesh: default } }
spec: { rules: [{ default: { allow: [{ spiffeID: { type: Prefix, value: "spiffe://default.east.mesh.local" } }] } }] }
YAML
}
# permit_web: everybody may call web.
permit_web() {
  s apply -f - >/dev/null <<YAML
apiVersion: kuma.io/v1alpha1
kind: MeshTrafficPermission
metadata: { name: web, labels: { kuma.io/mesh: default } }
spec:
  targetRef: { kind: Dataplane, labels: { app: web } }
  rules: [{ default: { allow: [{ spiffeID: { type: Prefix, value: "spiffe://default.east.mesh.local" } }] } }]
YAML
}
check "  nor past the sidecar, through the port for probes" has 404 s exec client -c app -- sh -c "wget -S -O- http://$(s get pods -l app=web -o 'jsonpath={.items[0].status.podIP}'):9001/8080/index.html 2>&1 || true"
permit_web
check "  and with one it may" all_answer
# The permission of another namespace changes nothing that could be waited for. The deletion after it does: an Envoy that turns to 403 has both changes.
permit "$NAMESPACE" >/dev/null
check "a permission in another namespace reaches the zone" has '"name":"all.' at_zone /meshes/default/meshtrafficpermissions
s delete meshtrafficpermission web >/dev/null
check "  and is only about its own Pods" has "HTTP/1.1 403" response /
permit_web
check "  so web needs its own again" all_answer
s rollout restart deployment/web >/dev/null
(call 400 >"$out/failed") &
check "a roll-out" s rollout status deployment/web --timeout 5s
wait $!
check "  fails none of 400 calls" grep -qx 0 "$out/failed"
kill_zone
check "no call fails while the control plane is replaced" sh -c "[ '$(call 200)' = 0 ]"
active=$(kubectl -n "$zone" get lease ursa-zone-cp -o 'jsonpath={.spec.holderIdentity}')
kubectl -n "$zone" delete pod "$active" --wait=false >/dev/null
check "the one that stands by takes over" stands_in
s apply -f - >/dev/null <<YAML
apiVersion: v1
kind: Service
metadata: { name: each }
spec: { clusterIP: None, selector: { app: web }, ports: [{ port: 80, targetPort: http, appProtocol: http }] }
YAML
check "a Pod behind a headless Service is called by its address" calls_pod
check "  and all its Pods by one name" has "HTTP/1.1 200" s exec client -c app -- sh -c "wget -S -O- http://each.$shop.svc.east.mesh.local/ 2>&1"
check "a policy says that it is in effect" s wait --for=condition=Ready meshtrafficpermission/web --timeout 5s
s apply -f - >/dev/null <<YAML
apiVersion: batch/v1
kind: Job
metadata: { name: once }
spec: { template: { spec: { restartPolicy: Never, containers: [{ name: app, image: $SHELL_IMAGE, command: [sh, -c, "until wget -q -O- http://web/; do sleep 1; done"] }] } } }
YAML
check "a Job of the mesh ends" s wait --for=condition=complete job/once --timeout 5s
check "  and leaves no Dataplane" lacks once s get dataplanes -o name

# --- What Pods may be like -----------------------------------------------------------------------------------------------
# The Service leads to a native sidecar, by the name of its port, and says that it speaks what the mesh does not know.
s apply -f - >/dev/null <<YAML
apiVersion: v1
kind: Service
metadata: { name: odd, annotations: { 80.service.kuma.io/protocol: redis } }
spec: { selector: { app: odd }, ports: [{ port: 80, targetPort: side }] }
---
apiVersion: v1
kind: Pod
metadata: { name: odd, labels: { app: odd }, annotations: { kuma.io/application-probe-proxy-port: "0" } }
spec:
  terminationGracePeriodSeconds: 1
  readinessGates: [{ conditionType: example.com/gate }]
  initContainers:
    - name: side
      image: $SHELL_IMAGE
      restartPolicy: Always
      command: [sh, -c, "echo odd > /tmp/index.html; exec busybox httpd -f -p 8080 -h /tmp"]
      ports: [{ name: side, containerPort: 8080 }]
  containers:
    - name: app
      image: $SHELL_IMAGE
      command: [sh, -c, "echo app > /tmp/index.html; exec busybox httpd -f -p 8081 -h /tmp"]
      readinessProbe: { httpGet: { path: /, port: 8081 }, periodSeconds: 1 }
---
apiVersion: v1
kind: Pod
metadata: { name: hooks }
spec:
  terminationGracePeriodSeconds: 5
  containers:
    - name: app
      image: $SHELL_IMAGE
      command: [sh, -c, "echo app > /tmp/index.html; exec busybox httpd -f -p 8080 -h /tmp"]
      lifecycle: { postStart: { httpGet: { path: /, port: 8080 } }, preStop: { httpGet: { path: /, port: 8080 } } }
---
apiVersion: kuma.io/v1alpha1
kind: MeshTrafficPermission
metadata: { name: odd, labels: { kuma.io/mesh: default } }
spec:
  targetRef: { kind: Dataplane, labels: { app: odd } }
  rules: [{ default: { allow: [{ spiffeID: { type: Prefix, value: "spiffe://default.east.mesh.local" } }] } }]
YAML
odd() { s exec client -c app -- busybox timeout 3 wget -q -O- http://odd/; }
gated() { s get pod odd -o 'jsonpath={.status.conditions[?(@.type=="ContainersReady")].status} {.status.conditions[?(@.type=="Ready")].status}'; }
check "the kubelet reaches a Pod whose probes stay as they are" has "True False" gated
check "  which is in the mesh, where its node is" has "$(s get pod odd -o 'jsonpath={.spec.nodeName}')" \
  s get dataplane odd -o 'jsonpath={.metadata.labels.kubernetes\.io/hostname}'
PATIENCE=0 check "  and gets no calls until Kubernetes calls it ready" refused "command terminated with exit code" odd
s patch pod odd --subresource status -p '{"status": {"conditions": [{"type": "example.com/gate", "status": "True"}]}}' >/dev/null
check "  and then does, at the port of a native sidecar" has odd odd
check "a Pod with hooks by HTTP runs" s wait --for=condition=Ready pod/hooks --timeout 5s
check "  and was never started again" has '^0$' s get pod hooks -o 'jsonpath={.status.containerStatuses[0].restartCount}'

# --- Routes of the Gateway API -------------------------------------------------------------------------------------------
kubectl get crd httproutes.gateway.networking.k8s.io >/dev/null 2>&1 || kubectl apply -f "$here/gateway-api.yaml" >/dev/null
# condition TYPE: what the status of the route says of it.
condition() { s get httproute marked -o "jsonpath={.status.parents[0].conditions[?(@.type=='$1')].reason}"; }
# route BACKEND: calls to web go to this Service, and come back with a header.
route() {
  s apply -f - <<YAML
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: { name: marked }
spec:
  parentRefs: [{ group: "", kind: Service, name: web }]
  rules:
    - filters: [{ type: ResponseHeaderModifier, responseHeaderModifier: { set: [{ name: X-Route, value: marked }] } }]
      backendRefs: [{ name: $1, port: 80 }]
YAML
}
check "a route of the Gateway API is taken" route web
check "  and followed" has "x-route: marked" s exec client -c app -- sh -c "wget -S -O- http://web/ 2>&1"
check "  as its status says" has Accepted condition Accepted
route nobody >/dev/null
check "  which also tells of a backend that is not there" has BackendNotFound condition ResolvedRefs
s delete httproute marked >/dev/null
check "  and without it calls go on as before" calls
# guarded KIND MATCH: a route whose first rule has a filter that Ursa does not know. Its second rule takes all other calls.
guarded() {
  s apply -f - <<YAML
apiVersion: gateway.networking.k8s.io/v1
kind: $1
metadata: { name: guarded }
spec:
  parentRefs: [{ group: "", kind: Service, name: web }]
  rules:
    - matches: [$2]
      filters: [{ type: ExtensionRef, extensionRef: { group: example.com, kind: BasicAuth, name: admins } }]
    - backendRefs: [{ name: web, port: 80 }]
YAML
}
for kind in HTTPRoute GRPCRoute; do
  # Each has a path of its own, to which the application would answer 404.
  match="{ path: { type: PathPrefix, value: /$kind } }"
  [ "$kind" = HTTPRoute ] || match="{ method: { service: $kind } }"
  check "a route of kind $kind with an unsupported filter is taken" guarded "$kind" "$match"
  check "  and that rule answers 500" has "HTTP/1.1 500" response "/$kind/Call"
  check "  and its other rule works" calls
  check "  as its status says" has "^Dropped Rule" \
    s get "$kind" guarded -o "jsonpath={.status.parents[0].conditions[?(@.type=='PartiallyInvalid')].message}"
  s delete "$kind" guarded >/dev/null
done

# --- What comes before its mesh ------------------------------------------------------------------------------------------
s apply -f - >/dev/null <<YAML
apiVersion: kuma.io/v1alpha1
kind: MeshTimeout
metadata: { name: early, labels: { kuma.io/mesh: later } }
spec: { to: [{ targetRef: { kind: Mesh }, default: { idleTimeout: 20s } }] }
YAML
check "a policy is taken before its mesh is there" has '"name":"early.' at_zone /meshtimeouts
s run early --image "$SHELL_IMAGE" --labels kuma.io/mesh=later --command -- sh -c 'trap exit TERM; while sleep 1; do :; done' >/dev/null
check "  a Pod waits for it" has '[0-9]' s get pod early -o 'jsonpath={.status.podIP}'
check "  and says so" has "not in the mesh yet" s events --for pod/early
api -X PUT -H 'content-type: application/json' "https://$global:5682/meshes/later" -d '{"type":"Mesh","name":"later"}' >/dev/null
check "  and is in it once it comes" has '"name":"early.' at_zone /meshes/later/dataplanes
check "no Envoy has refused its configuration" no_refusals

# --- The control plane comes back ----------------------------------------------------------------------------------------
planes() { kubectl -n "$zone" get pods -l app.kubernetes.io/name=ursa-zone -o 'jsonpath={.items[*].metadata.uid}'; }
is_replaced() { ready && lacks "${before// /\\|}" planes; }
kubectl label namespace "$zone" kuma.io/sidecar-injection=enabled >/dev/null
before=$(planes)
kill_zone
check "it starts though somebody wants sidecars in its own namespace" is_replaced
helm uninstall ursa -n "$zone" --wait >/dev/null
install_zone other --take-ownership
check "it is installed anew, under another name" kubectl -n "$zone" rollout status deployment/other-zone-cp --timeout 5s
local=$(address "$zone" ursa-zone-cp)
check "  and Pods of before ask it" at_zone "/meshes/default/dataplanes/client.$shop/clusters"

check_at_rest at_global /_in-effect
result
