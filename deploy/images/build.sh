#!/usr/bin/env bash
# Makes the images of Ursa from programs that are built, without a container engine. `make images` calls it.
#
#   build.sh PROGRAMS OUT [ENVOY]
#
# In:    PROGRAMS, the folder with global-cp, zone-cp, dataplane, zone-ingress and a static ursa-cni; ENVOY, its binary. nft and ip are taken from this
#        machine.
# Out:   OUT/ursa.tar: global-cp and zone-cp.  OUT/ursa-proxy.tar, if ENVOY is given: dataplane, zone-ingress, Envoy; and nft, ip and ursa-cni,
#        with which a Pod is redirected.
# Note:  PREFIX=registry.example.com/mesh/ is put in front of the names, TAG=0.1.0 behind them. Without a registry in front, a
#        cluster would look for them on Docker Hub, so the default is localhost/. An image runs on machines with this one's
#        architecture, and holds no shell: glibc, and what the programs need of it.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
[ $# -ge 2 ] || { sed -n '2,/^set/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}"; exit 2; }
programs=$1 out=$2 envoy=${3:-}
: "${PREFIX:=localhost/}" "${TAG:=$(sed -n 's/^version = "\(.*\)"/\1/p' "$here/../../Cargo.toml" | head -1)}"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$out"

# image NAME UID PROGRAM...: the programs go to /usr/bin, their libraries where they are here. The first one is the command.
image() {
  local name=$1 user=$2 root=$work/$1 program library
  shift 2
  mkdir -p "$root"/{usr/bin,etc,tmp}
  chmod 1777 "$root/tmp"
  echo 'hosts: files dns' >"$root/etc/nsswitch.conf"
  for program in "$@"; do
    [ -x "$program" ] || { echo "build.sh: there is no program $program" >&2; exit 1; }
    install -m 755 "$program" "$root/usr/bin/"
    strip --strip-debug "$root/usr/bin/$(basename "$program")" 2>/dev/null || true
    # A static program has none.
    { ldd "$program" | grep -o '/[^ :]* ' || true; } | while read -r library; do
      install -D -m 755 "$(readlink -f "$library")" "$root$library"
    done
  done
  "$here/image.py" "$out/$name.tar" "$PREFIX$name:$TAG" "$root" "$user" "$(basename "$1")" --help
  echo "$out/$name.tar: $PREFIX$name:$TAG, $(du -h "$out/$name.tar" | cut -f1)"
}

image ursa 5679 "$programs"/{global-cp,zone-cp}
if [ -n "$envoy" ]; then
  if ldd "$programs/ursa-cni" 2>/dev/null | grep -q '=>'; then
    echo "build.sh: $programs/ursa-cni is linked dynamically, and would not run on every node: use \`make images\`" >&2
    exit 1
  fi
  # Under its usual name, whatever the file is called here.
  ln -s "$(readlink -f "$envoy")" "$work/envoy"
  image ursa-proxy 5678 "$programs"/{dataplane,zone-ingress,ursa-cni} "$work/envoy" "$(command -v nft || echo /usr/sbin/nft)" "$(command -v ip || echo /usr/sbin/ip)"
fi
