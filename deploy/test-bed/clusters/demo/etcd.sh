# A step of ../demo.sh: a real etcd has two members in each cluster and one on the machine.
# shellcheck shell=bash disable=SC2154  # ../demo.sh sets the variables

step "7. etcd across the three zones keeps its quorum through a rolling restart"
manifest=$HERE/../../kubernetes/etcd.yaml
# request URL PATH BODY: a request from the machine to etcd's JSON API.
request() { "${machine[@]}" curl -sSf -m 10 "$1/v3/$2" -d "$3"; }
is_rolled_out() { on "$1" kubectl -n "$shop" rollout status statefulset/etcd --timeout 5s; }
# Writes at the machine's member, which needs a quorum for each. A write that the old leader has taken with it is sent once more.
write_all_the_time() {
  local put=(request http://127.0.0.1:12379 kv/put '{"key": "YQ==", "value": "YQ=="}')
  until [ -e "$out/data/stop-etcd" ]; do
    "${put[@]}" || { date "+repeated: %T" && "${put[@]}"; } || date "+failed: %T"
    echo
    sleep 0.1
  done
}

mkdir -p "$out/data/etcd-image/usr/bin"
cp "$BIN/kube" "$out/data/etcd-image/usr/bin/etcd"
"$HERE/../../images/image.py" "$out/data/etcd.tar" localhost/etcd:1 "$out/data/etcd-image" 0 etcd
for n in 1 2; do
  "$HERE/in.sh" "${numbers[n - 1]}" ctr images import "$out/data/etcd.tar" >/dev/null
  on $n kubectl -n "$shop" apply -f "$manifest" >/dev/null
done
workload etcd 9905 "" "{port: 2380, servicePort: 12380, serviceAddress: 127.0.0.1, name: peer}"
run etcd-app "$BIN/etcd" --name machine --data-dir "$out/data/etcd" --listen-peer-urls http://127.0.0.1:12380 --listen-client-urls http://127.0.0.1:12379 \
  --initial-advertise-peer-urls http://etcd.svc.vm.mesh.local:2380 --advertise-client-urls http://127.0.0.1:12379 \
  --initial-cluster "$(grep -o '[a-z0-9-]*=http://etcd[^,"]*' "$manifest" | sed "s/\$(NAMESPACE)/$shop/" | paste -sd,)"
for n in 1 2; do until_ok "the same manifest gives kube-$n two ready members" is_rolled_out $n; done
until_ok "the machine's member takes a write" request http://127.0.0.1:12379 kv/put '{"key": "Yg==", "value": "aGVsbG8="}'

write_all_the_time >"$out/log/etcd-writes" 2>&1 &
writer=$!
for n in 1 2; do
  on $n kubectl -n "$shop" rollout restart statefulset/etcd >/dev/null
  until_ok "the members in kube-$n have restarted, one after the other" is_rolled_out $n
done
touch "$out/data/stop-etcd"
wait "$writer"
count() { grep -c "$1" "$out/log/etcd-writes" || true; }
check "no write fails" "$(count ^failed) of $(count revision); $(count ^repeated) sent twice" [ "$(count ^failed)" = 0 ]
for n in 1 2; do
  until_ok "the name of the whole Service in kube-$n reads the first write" has aGVsbG8= request "http://etcd.$shop.svc.kube-$n.mesh.local:2379" kv/range '{"key": "Yg=="}'
done
