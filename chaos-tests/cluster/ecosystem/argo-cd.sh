# shellcheck shell=bash
# The commands of argo_cd.rs. They run in the folder WORK, whose folder `repository` Argo CD reads. ARGO_CD_BIN has argocd and a Helm for it.
argo() { kubectl -n argocd "$@"; }
repository() { git -C repository -c user.name=test -c user.email=test@example.com "$@"; }

# background NAME COMMAND...: the test ends it.
background() {
  "${@:2}" >"$1.log" 2>&1 </dev/null &
  echo $! >>pids
}

start_argo_cd() {
  ln -sfn "$REPOSITORY/deploy" deploy
  mkdir -p repository/policies tmp
  cp -r deploy/charts repository/
  cp "$REPOSITORY/chaos-tests/cluster/ecosystem/policies.yaml" repository/policies/
  repository init --quiet && repository add . && repository commit --quiet -m "Add the mesh"

  kubectl create namespace argocd
  for file in crds/application-crd crds/appproject-crd base/config/argocd-cm base/config/argocd-secret; do
    argo apply --server-side -f "$TOOLS/argo-cd/manifests/$file.yaml"
  done
  argo patch secret argocd-secret -p '{"stringData": {"server.secretkey": "test"}}'
  kubectl wait --for condition=Established crd --all
  argo apply -f - <<YAML
apiVersion: argoproj.io/v1alpha1
kind: AppProject
metadata: { name: default }
spec: { sourceRepos: ["*"], destinations: [{ server: "*", namespace: "*" }], clusterResourceWhitelist: [{ group: "*", kind: "*" }] }
YAML

  local settings=("PATH=$ARGO_CD_BIN:$PATH" "TMPDIR=$PWD/tmp" "ARGOCD_ASK_PASS_SOCK=ask.sock" ARGOCD_GPG_ENABLED=false ARGOCD_FAKE_IN_CLUSTER=true)
  background redis redis-server --bind 127.0.0.1 --save ''
  background repo-server env "${settings[@]}" ARGOCD_BINARY_NAME=argocd-repo-server argocd --redis 127.0.0.1:6379
  background controller env "${settings[@]}" ARGOCD_BINARY_NAME=argocd-application-controller argocd \
    --namespace argocd --redis 127.0.0.1:6379 --repo-server 127.0.0.1:8081
}

# application NAME SOURCE: an Application that syncs, prunes and heals by itself.
application() {
  argo apply -f - <<YAML
apiVersion: argoproj.io/v1alpha1
kind: Application
metadata: { name: $1 }
spec:
  project: default
  source: { repoURL: "file://$PWD/repository", $2 }
  destination: { server: "https://kubernetes.default.svc", namespace: ursa-system }
  syncPolicy: { automated: { prune: true, selfHeal: true }, syncOptions: [CreateNamespace=true] }
YAML
}

IMAGE_VALUES="{ repository: localhost/ursa, tag: test }"
install_global() {
  application global "path: charts/ursa-global, helm: { releaseName: ursa, valuesObject: { image: $IMAGE_VALUES, replicas: 1, zones: [east],
    storage: { initOwner: true }, kds: { service: { type: ClusterIP }, address: 'ursa-global-kds.ursa-system.svc:5685' } } }"
}
install_zone() {
  application zone "path: charts/ursa-zone, helm: { releaseName: east, valuesObject: { image: $IMAGE_VALUES, controlPlane: { zone: east },
    join: { existingSecret: ursa-join-east }, dataPlane: { image: { repository: localhost/ursa-proxy, tag: test } } } }"
}
install_policies() { application policies "path: policies"; }

state() { argo get application "$1" -o 'jsonpath={.status.sync.status} {.status.health.status} {.status.sync.revision}'; }

# refresh APPLICATION: makes Argo CD render and compare it again, and waits for that.
refresh() {
  argo annotate application "$1" argocd.argoproj.io/refresh=hard --overwrite >/dev/null
  while [ "$(argo get application "$1" -o 'jsonpath={.metadata.annotations.argocd\.argoproj\.io/refresh}')" ]; do sleep 1; done
}

# becomes APPLICATION SYNC HEALTH: waits for this state, at the newest commit.
becomes() {
  local end=$((SECONDS + 240))
  refresh "$1"
  until [ "$(state "$1")" = "$2 $3 $(repository rev-parse HEAD)" ]; do
    [ $SECONDS -lt $end ] || { argo get application "$1" -o 'jsonpath={.status}' | jq 'del(.history, .operationState.syncResult)' && return 1; }
    sleep 1
  done
  state "$1"
}

# stays_synced APPLICATION...: each is Synced after the programs have changed their objects, and Argo CD has nothing to heal.
stays_synced() {
  last_sync() { argo get application "$1" -o 'jsonpath={.status.operationState.startedAt} {.status.operationState.phase}'; }
  local name before
  for name; do
    before=$(last_sync "$name")
    refresh "$name" && refresh "$name"
    [[ $(state "$name") == "Synced Healthy "* && $(last_sync "$name") == "$before" && $before == *Succeeded ]] || return 1
  done
}

# change_denial SCRIPT: commits what sed makes of it.
change_denial() {
  sed -i "/name: denial/,/rules:/{ $1; }" repository/policies/policies.yaml
  repository commit --quiet -am "Change the denial"
}

revert() { repository revert --no-edit HEAD; }

# Argo CD must not undo this before the next install_zone.
stop_zone() {
  argo patch application zone --type merge -p '{"spec": {"syncPolicy": {"automated": null}}}'
  kubectl -n ursa-system scale deployment east-zone-cp --replicas 0
  kubectl -n ursa-system wait pod -l app.kubernetes.io/component=control-plane,app.kubernetes.io/instance=east --for delete --timeout 5m
}
