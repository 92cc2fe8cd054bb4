# A step of ../demo.sh: Flux's library applies commits to cluster 1, and the global control plane rolls them out.
# shellcheck shell=bash disable=SC2154  # ../demo.sh sets the variables

step "5. Commits go out in waves, applied and awaited by Flux's library"
mkdir "$out/data/git"
# commit KIND NAME SPEC: a file with a global object that asks for a rollout.
commit() {
  cat >"$out/data/git/$2.yaml" <<YAML
apiVersion: kuma.io/v1alpha1
kind: $1
metadata:
  name: $2
  namespace: $zone
  labels: { ursa.io/scope: global }
  annotations: { ursa.io/rollout: "kube-1; rest", ursa.io/rollout-bake: 10s, ursa.io/rollout-min-calls: "10" }
spec: $3
YAML
}
commit_timeout() { commit MeshTimeout from-git "{ to: [{ targetRef: { kind: Mesh }, default: { http: { requestTimeout: $1 } } }] }"; }
# flux TIMEOUT: applies the folder, prunes, and waits by kstatus.
flux() { "${machine[@]}" "$out/flux-apply" -timeout "$1" "$out/data/inventory" "$out/data/git" >"$out/log/flux" 2>&1; }
# timeout_in N: the timeout that the zone of cluster N has from the global control plane.
timeout_in() { on "$1" kubectl -n "$zone" get meshtimeouts -l kuma.io/display-name=from-git -o 'jsonpath={.items[*].spec.to[0].default.http.requestTimeout}'; }
has_timeouts() { [ "$(timeout_in 1),$(timeout_in 2)" = "$1" ]; }
has_no_fault() { [ ! "$(on "$1" kubectl -n "$zone" get meshfaultinjections -l kuma.io/origin=global -o name)" ]; }

start_calls 5
commit_timeout 20s
flux "${PATIENCE}s" &
until_ok "a commit is in wave 1: kube-1 has it, kube-2 does not" has_timeouts 20s,
check "Flux waits for the last wave" "kstatus says Current" wait $!
check "then both zones have it" "$(timeout_in 1), $(timeout_in 2)" has_timeouts 20s,20s

commit_timeout 30s
flux 0
until_ok "another commit is in wave 1" has_timeouts 30s,20s
commit_timeout 20s
check "it is reverted" "kstatus says Current" flux "${PATIENCE}s"
until_ok "kube-1 has the earlier timeout again" has_timeouts 20s,20s

commit MeshFaultInjection broken "{ rules: [{ default: { http: [{ abort: { httpStatus: 500, percentage: 100 } }] } }] }"
flux "${PATIENCE}s" || true
check "a commit that breaks calls is rolled back, and Flux fails" "$(tail -n 1 "$out/log/flux")" grep -q Failed "$out/log/flux"
check "its object says so" "RolledBack" has RolledBack kubectl -n "$zone" get meshfaultinjection broken -o yaml
until_ok "kube-1 no longer has it" has_no_fault 1
rm "$out/data/git/broken.yaml"
check "without its file, all is well again" "kstatus says Current" flux "${PATIENCE}s"
stop_calls
check_calls 5 "the bad commit has not reached the other zones: no call to them fails" "$results-kube-1"
