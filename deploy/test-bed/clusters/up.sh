#!/usr/bin/env bash
# Starts test clusters and waits until they are ready: real Kubernetes on this machine, without a container engine.
# The world outside is a network of their own: in.sh reaches them.
#
#   up.sh [N...]      clusters 1 to 9; without a number, cluster 1. One that already runs is left as it is.
#   up.sh Nb          starts the second node of cluster N again, after `down.sh Nb`
#
# Options: DUAL_STACK=1 adds IPv6. KUBERNETES=1.30 runs the version that older.sh has installed. NODES=2 adds a second node.
#        AWKWARD=1 imitates other platforms, and AWKWARD="ipv6 firewall" only some of their traits: see README.md.
# In:    root, what build.sh made, containerd, runc and the CNI plugins of Debian.
# Out:   $TOP/state/cN/conf/admin.kubeconfig, for kubectl and helm; the address in it is reached from `in.sh lan` and `in.sh N`.
# Note:  a cluster starts empty each time. MEMORY=4G and WAIT=300 (seconds) are its limits.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
: "${MEMORY:=4G}" "${WAIT:=300}"

as_root "$@"
for file in "$BIN"/{kube,coredns} "$IMAGES"/{pause,coredns}.tar; do
  [ -e "$file" ] || die "$file is missing: run build.sh"
done
for command in containerd runc nft iptables conntrack openssl; do
  command -v "$command" >/dev/null || die "$command is missing: run build.sh"
done
[[ ${DUAL_STACK:-} =~ ^[01]?$ ]] || die "DUAL_STACK is 0 or 1, not '$DUAL_STACK'"
[[ ${NODES:-} =~ ^[12]?$ ]] || die "NODES is 1 or 2, not '$NODES'"
[ "${KUBERNETES:-$OLDER}" = "$OLDER" ] || die "KUBERNETES is $OLDER or empty, not '$KUBERNETES'"
[ ! "${KUBERNETES:-}" ] || [ -x "$OLDER_BIN/kubelet" ] || die "Kubernetes $OLDER is missing: run older.sh"
[ "${DUAL_STACK:-}" != 0 ] || DUAL_STACK=
[ "${NODES:-}" != 1 ] || NODES=
for trait in ${AWKWARD:-}; do
  [[ $AWKWARD == [01] || " $TRAITS " == *" $trait "* ]] || die "AWKWARD is 0, 1 or some of '$TRAITS', not '$AWKWARD'"
done
AWKWARD=$(for trait in $TRAITS; do if awkward "$trait"; then echo "$trait"; fi; done | xargs)
if awkward ipv6; then DUAL_STACK=1; fi
# A cluster keeps its options in a file, which node.sh and a later `up.sh Nb` read.
options="DUAL_STACK=${DUAL_STACK:-} KUBERNETES=${KUBERNETES:-} NODES=${NODES:-} AWKWARD='$AWKWARD'"
has_options=${DUAL_STACK:-}${KUBERNETES:-}${NODES:-}$AWKWARD

# The world outside the clusters: a bridge in a namespace that leads nowhere else.
lan() {
  # Whoever asks for a Pod outside the namespaces by mistake gets an error, and the machine's network nothing.
  ip route replace unreachable "$RANGE"
  ip netns add "$LAN_NS" 2>/dev/null || return 0
  ip -n "$LAN_NS" link set lo up
  ip -n "$LAN_NS" link add lan type bridge
  ip -n "$LAN_NS" addr add "$LAN_IP/24" dev lan
  ip -n "$LAN_NS" link set lan up
}

network() {
  attach "$NS" "$NAME" "$NODE_IP"
  # It ends at the bridge. Without it the node itself could not ask for a Service: that takes a route, whatever it is.
  ip -n "$NS" route add default via "$LAN_IP"
  [ "$SECOND" ] || ip -n "$LAN_NS" route replace "198.18.2$N.0/24" via "$NODE_IP"
  [ ! "$NODES" ] || ip -n "$NS" link set eth0 address "$NODE_MAC"
  [ "$DUAL_STACK" ] || return 0
  [ "$SECOND" ] || ip -6 route replace unreachable "$RANGE6" || die "DUAL_STACK=1 needs a kernel with IPv6"
  ip -n "$LAN_NS" addr replace "$LAN_IP6/64" dev lan nodad
  ip -n "$NS" addr add "$NODE_IP6/64" dev eth0 nodad
  ip -n "$NS" route add default via "$LAN_IP6"
  [ "$SECOND" ] || ip -n "$LAN_NS" route replace "$PREFIX6:2$N::/64" via "$NODE_IP6"
}

# certificate NAME SUBJECT [OTHER NAMES]: signed by the cluster's CA.
certificate() {
  openssl req -x509 -CA "$PKI/ca.crt" -CAkey "$PKI/ca.key" -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
    -config "$PKI/openssl.conf" -extensions leaf ${3:+-addext "subjectAltName=$3"} \
    -subj "$2" -days 365 -keyout "$PKI/$1.key" -out "$PKI/$1.crt" 2>/dev/null
}

# client FILE CERTIFICATE: a kubeconfig that needs no other file.
client() {
  cat >"$CONF/$1.kubeconfig" <<YAML
apiVersion: v1
kind: Config
current-context: $NAME
contexts: [{ name: $NAME, context: { cluster: $NAME, user: $NAME-$2 } }]
clusters: [{ name: $NAME, cluster: { server: "https://$SERVER_IP:6443", certificate-authority-data: $(base64 -w0 "$PKI/ca.crt") } }]
users:
  - name: $NAME-$2
    user: { client-certificate-data: $(base64 -w0 "$PKI/$2.crt"), client-key-data: $(base64 -w0 "$PKI/$2.key") }
YAML
}

# The cluster's CA, and the credentials of its control plane.
credentials() {
  printf '%s\n' '[req]' 'distinguished_name=dn' '[dn]' '[ca]' 'basicConstraints=critical,CA:TRUE' \
    '[leaf]' 'basicConstraints=CA:FALSE' 'extendedKeyUsage=serverAuth,clientAuth' >"$PKI/openssl.conf"
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -config "$PKI/openssl.conf" -extensions ca \
    -subj "/CN=$NAME" -days 365 -keyout "$PKI/ca.key" -out "$PKI/ca.crt" 2>/dev/null
  openssl ecparam -genkey -noout -name prime256v1 -out "$PKI/tokens.key"
  certificate apiserver /CN=kube-apiserver "DNS:kubernetes,DNS:kubernetes.default,DNS:kubernetes.default.svc,\
DNS:kubernetes.default.svc.cluster.local,DNS:localhost,IP:127.0.0.1,IP:$NODE_IP,IP:$API_IP"
  certificate admin /O=system:masters/CN=admin
  client admin admin
  for who in kube-controller-manager kube-scheduler kube-proxy; do
    certificate "$who" "/CN=system:$who"
    client "$who" "$who"
  done
}

configure() {
  PKI=$CLUSTER_STATE/pki CONF=$STATE/conf
  mkdir -p "$PKI" "$CONF" "$STATE/log"
  chmod 700 "$PKI" "$CONF"
  [ "$SECOND" ] || credentials
  certificate "kubelet$SECOND" "/O=system:nodes/CN=system:node:$NAME"
  client kubelet "kubelet$SECOND"
  # The older version has nftables only as an alpha feature.
  local proxy_mode=nftables
  [ ! "$KUBERNETES" ] || proxy_mode=iptables

  cat >"$CONF/containerd.toml" <<TOML
version = 2
root = "$STATE/containerd"
state = "/run/containerd"
disabled_plugins = ["io.containerd.snapshotter.v1.btrfs", "io.containerd.snapshotter.v1.zfs", "io.containerd.snapshotter.v1.devmapper",
  "io.containerd.snapshotter.v1.aufs", "io.containerd.tracing.processor.v1.otlp", "io.containerd.internal.v1.tracing"]
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "localhost/pause:1"
  # Where root may not lower a process's score, as here, every container would fail to start.
  restrict_oom_score_adj = true
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "/opt/cni/bin"
    conf_dir = "/etc/cni/net.d"
TOML
  cat >"$CONF/kubelet.yaml" <<YAML
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: { anonymous: { enabled: false }, webhook: { enabled: true }, x509: { clientCAFile: $PKI/ca.crt } }
authorization: { mode: Webhook }
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
cgroupDriver: cgroupfs
clusterDomain: cluster.local
clusterDNS: ["$DNS_IP"]
resolvConf: ""                      # Pods without the cluster's DNS have none
makeIPTablesUtilChains: false
evictionHard: { memory.available: 50Mi }
imageGCHighThresholdPercent: 100    # images can't be pulled again, so none is ever removed
YAML
  # Without this line the kubelet refuses machines with cgroup version 1. The older version does not know it.
  [ "$KUBERNETES" ] || echo 'failCgroupV1: false' >>"$CONF/kubelet.yaml"
  cat >"$CONF/kube-proxy.yaml" <<YAML
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
mode: $proxy_mode
clientConnection: { kubeconfig: $CLUSTER_STATE/conf/kube-proxy.kubeconfig }
hostnameOverride: $NAME
clusterCIDR: $(families "$POD_CIDR" "$POD_CIDR6")
conntrack: { maxPerCore: 0, min: 0 }   # they are the whole machine's
YAML
}

# Makes the node's cgroups, and prints their folders. Of version 1 they lie below those of whoever calls this, so that what holds for the caller
# holds for the cluster. Of version 2 they cannot: a cgroup with processes in it has none below that are limited.
cgroups() {
  local id names path
  if [ "$CGROUP_VERSION" = 2 ]; then
    path=/sys/fs/cgroup/k8s-$NAME
    mkdir -p "$path/node"
    echo "$path"
    return
  fi
  while IFS=: read -r id names path; do
    [ -n "$names" ] && [[ $names != name=* ]] || continue
    path=/sys/fs/cgroup/$names${path%/}/k8s-$NAME
    mkdir -p "$path"
    if [ "$names" = cpuset ]; then
      cat "$path/../cpuset.cpus" >"$path/cpuset.cpus"
      cat "$path/../cpuset.mems" >"$path/cpuset.mems"
    fi
    echo "$path"
  done </proc/self/cgroup
}

# contained COMMAND...: runs it in the node's cgroups, which it sees as the root.
contained() {
  local path
  while read -r path; do echo "$BASHPID" >"$path/cgroup.procs"; done <"$STATE/cgroups"
  echo "$BASHPID" >"$STATE/pid"
  if [ "$CGROUP_VERSION" = 2 ]; then
    # One below the root, so that the root can have others.
    exec unshare --cgroup bash -c 'echo 0 >"$0" && exec "$@"' "$(cat "$STATE/cgroups")/node/cgroup.procs" "$@"
  fi
  exec unshare --cgroup "$@"
}

start() {
  "$HERE/down.sh" "$N"                       # what a cluster that died has left
  [ "$SECOND" ] || lan                       # which may have gone with it
  mkdir -p "$STATE"
  [ "$SECOND" ] || echo "$options" >"$STATE/options"
  read_options
  network
  configure
  cgroups >"$STATE/cgroups"
  if [ "$CGROUP_VERSION" = 2 ]; then
    numfmt --from=iec "$MEMORY" >"$(cat "$STATE/cgroups")/memory.max"
  else
    numfmt --from=iec "$MEMORY" >"$(grep /cgroup/memory/ "$STATE/cgroups")/memory.limit_in_bytes"
  fi
  contained setsid nsenter --net="/run/netns/$NS" unshare --mount --pid --fork --kill-child --mount-proc --uts --ipc \
    bash "$HERE/node.sh" "$N" >"$STATE/log/node.log" 2>&1 </dev/null &
  disown
  for _ in {1..50}; do node_pid >/dev/null && break || sleep 0.1; done
}

kubectl() { "$HERE/in.sh" "$N" kubectl "$@"; }

# Prints the objects that a new cluster gets.
manifests() {
  local trait provisioner=kubernetes.io/host-path binding=Immediate
  if awkward volumes restricted; then provisioner=test-bed/local; fi
  if awkward volumes; then binding=WaitForFirstConsumer; fi
  sed "s/DNS_IP/$DNS_IP/; s|PROVISIONER|$provisioner|; s/BINDING/$binding/" "$HERE"/manifests/*.yaml
  for trait in restricted webhook; do
    if awkward "$trait"; then echo --- && sed "s|CA_BUNDLE|$(base64 -w0 "$STATE/pki/ca.crt")|" "$HERE/awkward/$trait.yaml"; fi
  done
}

# until_ok WHAT COMMAND...: tries until it succeeds or WAIT seconds have passed since the script's start.
until_ok() {
  local what=$1
  shift
  until "$@" >/dev/null 2>&1; do
    node_pid >/dev/null || die "cluster $N ended: see $STATE/log/node.log"
    [ "$SECONDS" -lt "$WAIT" ] || die "cluster $N: no $what after $WAIT s: see $STATE/log"
    sleep 0.3
  done
}

export CGROUP_VERSION=1
[ "$(stat -fc %T /sys/fs/cgroup)" != cgroup2fs ] || CGROUP_VERSION=2
if [ "$CGROUP_VERSION" = 2 ] && ! sed 's/^\| / +/g' /sys/fs/cgroup/cgroup.controllers >/sys/fs/cgroup/cgroup.subtree_control; then
  die "in a container, clusters need cgroup version 1, or processes only in cgroups below /sys/fs/cgroup"
fi
began=()
for n in "${@:-1}"; do
  cluster "$n"
  if [ "$SECOND" ]; then
    (cluster "${N%b}" && node_pid >/dev/null) && grep -qs NODES=2 "$CLUSTER_STATE/options" || die "cluster ${N%b} does not run with NODES=2"
  elif [ "$has_options" ] && node_pid >/dev/null; then
    grep -qsxF "$options" "$STATE/options" || die "cluster $N runs with other options: end it with down.sh $N"
  fi
  node_pid >/dev/null && continue
  start
  began+=("$n")
done
for n in "${began[@]}"; do
  cluster "$n"
  read_options
  until_ok "containerd" "$HERE/in.sh" "$N" ctr version
  for image in "$IMAGES"/*.tar; do
    "$HERE/in.sh" "$N" ctr -n k8s.io images import "$image" >/dev/null
  done
  until_ok "API server" kubectl get --raw /readyz
  [ "$SECOND" ] || manifests | kubectl apply -f - >"$STATE/log/manifests.log"
  until_ok "node" kubectl wait --for condition=Ready "node/$NAME" --timeout 10s
  until_ok "DNS" kubectl wait --for condition=Available deployment/coredns -n kube-system --timeout 10s
  # The second node comes last, so that the cluster's only DNS Pod runs on the first.
  if [ ! "$SECOND" ] && grep -q NODES=2 "$STATE/options"; then "$HERE/up.sh" "${N}b" >/dev/null; fi
  echo "cluster $N is ready after $SECONDS s"
done
