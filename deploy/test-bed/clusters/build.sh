#!/usr/bin/env bash
# Makes what test clusters consist of: Kubernetes, etcd, CoreDNS and Helm from their Go modules, and the images.
#
#   build.sh
#
# In:    what `.ci/prerequisites clusters` looks for; the Go module proxy, once.
# Out:   $TOP/bin (kube and its links, kubectl, coredns, helm, probe), $TOP/images/*.tar. Exit 3 if this machine cannot have test clusters; the last line says why.
# Note:  nothing is done if nothing has changed. It may be ended at any time: what was compiled is kept, in Go's own cache.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
export CGO_ENABLED=0 GOFLAGS="-buildvcs=false -mod=readonly"
repository=$HERE/../../..
image=$repository/deploy/images/image.py
source "$repository/.ci/lib.sh"

"$HERE/../possible.sh" clusters
"$repository/.ci/prerequisites" clusters

mkdir -p "$BIN" "$IMAGES"
exec 9>"$TOP/lock"
flock 9                                      # another clone may be building the same
source=$(cat "$0" "$image" "$HERE"/build/{go.mod,go.sum,pause.c,cmd/*/main.go} | sha256sum)
[ "$(cat "$TOP/built" 2>/dev/null)" != "$source" ] || exit 0
rm -f "$TOP/built"

echo "Building Kubernetes, etcd, CoreDNS and Helm in $TOP. The first time this takes about 7 minutes on two cores."
cd "$HERE/build"
programs=(kube=./cmd/kube kubectl=./cmd/kubectl coredns=./cmd/coredns probe=./cmd/probe helm=helm.sh/helm/v4/cmd/helm)
packages=$(download go list -deps "${programs[@]#*=}" | sort -u | wc -l) || die "the Go modules cannot be read or fetched"
# A Go module cannot know the release it is built as; without it the API server calls itself v0.0.0.
release=$(go list -m -f '{{.Version}}' k8s.io/kubernetes)
minor=${release#v1.}
version=k8s.io/component-base/version
flags="-s -w -X $version.gitVersion=$release -X $version.gitMajor=1 -X $version.gitMinor=${minor%%.*} -X $version.gitTreeState=clean"
# -v names each package that is compiled. How far that is, is said at each tenth; what has a space in it went wrong.
for program in "${programs[@]}"; do
  # Without debug information a first build takes a quarter less.
  go build -v -trimpath -gcflags all=-dwarf=false -ldflags "$flags" -o "$BIN/${program%%=*}" "${program#*=}"
done 2>&1 | awk -v all="$packages" '/ / { print; next } ++n * 10 >= all * (tenth + 1) { printf "%d0 %% of %d packages\n", ++tenth, all; fflush() }'
for name in kube-apiserver kube-controller-manager kube-scheduler kube-proxy kubelet etcd; do
  ln -sf kube "$BIN/$name"
done

# --- images -----------------------------------------------------------------------------------------------------------

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# files FOLDER FILE...: copies files and folders into an image's FOLDER, with the libraries that they need.
files() {
  local root=$1
  shift
  {
    printf '%s\n' "$@"
    find "$@" -type f -exec ldd {} + 2>/dev/null | grep -o '/[^ :]* ' | sort -u
  } | while read -r file; do
    mkdir -p "$root$(dirname "$file")"
    cp -rL --no-clobber "$file" "$root$(dirname "$file")/"
  done
}

mkdir -p "$work"/{pause,coredns,probe/tmp,probe/usr/bin}
cc -std=gnu23 -Os -static -s -o "$work/pause/pause" pause.c
"$image" "$IMAGES/pause.tar" localhost/pause:1 "$work/pause" 0 /pause

cp "$BIN/coredns" "$work/coredns/"
"$image" "$IMAGES/coredns.tar" localhost/coredns:1 "$work/coredns" 0 /coredns

ln -s usr/bin "$work/probe/bin"
cp "$BIN/probe" "$(command -v busybox)" "$work/probe/usr/bin/"
for applet in sh ls cat ps env id sleep ip wget nslookup nc; do ln -s busybox "$work/probe/bin/$applet"; done
files "$work/probe" /usr/sbin/nft /usr/sbin/xtables-nft-multi /usr/lib/x86_64-linux-gnu/xtables
ln -s xtables-nft-multi "$work/probe/usr/sbin/iptables"
"$image" "$IMAGES/probe.tar" localhost/probe:1 "$work/probe" 0 probe wait
echo "$source" >"$TOP/built"
