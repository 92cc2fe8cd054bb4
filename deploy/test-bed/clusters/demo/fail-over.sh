# A step of ../demo.sh: one label joins web in both clusters and on the machine, and its callers keep its name.
# shellcheck shell=bash disable=SC2154  # ../demo.sh sets the variables

step "6. http://web fails over to the other cluster, and then to the machine"
client() { kubectl -n "$shop" exec client -c client -- "$@"; }
is_answered_by() { tail -n 10 "$out/log/calls-6-web" | grep -c "^$1$\|\"instance\":\"$1\"" | grep -qx 10; }

kubectl -n "$shop" run client --image "$SHELL_IMAGE" --command -- sh -c 'trap exit TERM; while sleep 1; do :; done' >/dev/null
for n in 1 2; do on $n kubectl -n "$shop" label service web ursa.io/multi-zone=true >/dev/null; done
until_ok "kubectl label service web ursa.io/multi-zone=true, in both clusters" has kube-1 client wget -q -O- "http://web.$shop.mzsvc.mesh.local/"
# shellcheck disable=SC2016  # the Pod's shell expands it
client sh -c 'until [ -e /tmp/stop ]; do busybox timeout 20 wget -q -O- http://web/ 2>/tmp/why || echo "failed: $(date +%T) $(cat /tmp/why)"; echo; sleep 0.05; done' 2>&1 |
  grep --line-buffered . >"$out/log/calls-6-web" &
caller=$!
until_ok "its own cluster answers" is_answered_by kube-1
kubectl -n "$shop" scale deployment web --replicas 0 >/dev/null
until_ok "without Pods there, kube-2 answers" is_answered_by kube-2

run web-app "$programs/echo-workload" --listen 127.0.0.1:18081 --instance machine --zone vm
workload web 9904 "ursa.io/multi-zone: 'true', ursa.io/multi-zone-namespace: $shop" "{port: 80, servicePort: 18081, serviceAddress: 127.0.0.1, name: http, protocol: http}"
until_ok "it joins by the same label, and gets a share" grep -q machine "$out/log/calls-6-web"
on 2 kubectl -n "$shop" scale deployment web --replicas 0 >/dev/null
until_ok "without Pods in either cluster, the machine answers" is_answered_by machine
for n in 1 2; do on $n kubectl -n "$shop" scale deployment web --replicas 1 >/dev/null; done
until_ok "with a Pod again, its own cluster answers" is_answered_by kube-1
client sh -c ': >/tmp/stop'
wait "$caller"
check_calls 6 "no call fails" "$out/log/calls-6-web"
