#!/usr/bin/env bash
# Makes the images of Ursa from programs that are built, without a container engine. `make images` calls it.
#
#   build.sh PROGRAMS OUT [ENVOY]
#
# In:    PROGRAMS, the folder with global-cp, zone-cp, dataplane, zone-ingress and a static ursa-cni; ENVOY, its binary. nft, ip and the trusted
#        authorities are taken from this machine; SSL_CERT_FILE names other authorities.
# Out:   OUT/ursa.tar: global-cp and zone-cp.  OUT/ursa-proxy.tar, if ENVOY is given: dataplane, zone-ingress, Envoy; and nft, ip and ursa-cni,
#        with which a Pod is redirected.
# Note:  PREFIX=registry.example.com/mesh/ is put in front of the names, TAG (the version) behind them. Without a registry in front, a
#        cluster would look for them on Docker Hub, so the default is localhost/. An image runs on machines with this one's
#        architecture, and holds no shell: glibc, and what the programs need of it.
#        For a release, SYSTEM is the folder of ../release/system.sh: nothing is taken from this machine then. ARCH=arm64 and
#        STRIP=aarch64-linux-gnu-strip are for cross-built programs. LICENCES names a file with the licences of the libraries too.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
[ $# -ge 2 ] || { sed -n '2,/^set/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}"; exit 2; }
programs=$1 out=$2 envoy=${3:-}
: "${PREFIX:=localhost/}" "${TAG:=$("$here/../version.sh")}"
# The authorities are for calls to issuers of tokens, functions and external services.
if [ "${SYSTEM:-}" ]; then
  authorities=$SYSTEM/ca-certificates/ca-certificates.crt nft=$SYSTEM/nftables/usr/sbin/nft ip=$SYSTEM/iproute2/bin/ip
else
  authorities=${SSL_CERT_FILE:-$(ls /etc/ssl/certs/ca-certificates.crt /etc/pki/tls/certs/ca-bundle.crt 2>/dev/null | head -1 || true)}
  nft=$(command -v nft || echo /usr/sbin/nft) ip=$(command -v ip || echo /usr/sbin/ip)
fi
[ -f "$authorities" ] || { echo "build.sh: this machine trusts no authorities: install ca-certificates, or name a file in SSL_CERT_FILE" >&2; exit 1; }
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$out"

# take FILE PATH MODE: copies it into the image at $root. For a file of a package in SYSTEM, the image also gets the package's licence, and its entry in
# status.d, where scanners look for it. Source: https://github.com/GoogleContainerTools/distroless/blob/main/PACKAGE_METADATA.md
take() {
  install -D -m "$3" "$(readlink -f "$1")" "$root$2"
  [[ ${SYSTEM:-} && $1 == "$SYSTEM"/* ]] || return 0
  local package=${1#"$SYSTEM"/}
  package=${package%%/*}
  install -D -m 644 "$SYSTEM/$package/control" "$root/var/lib/dpkg/status.d/$package"
  install -D -m 644 "$SYSTEM/$package/copyright" "$root/usr/share/doc/$package/copyright"
}

# take_libraries PROGRAM: a static program has none. ldd cannot read a program of another architecture, and looks only at this machine.
take_libraries() {
  local library found
  if [ -z "${SYSTEM:-}" ]; then
    "$here/libraries.sh" "$root" "$1"
    return
  fi
  # The loader has a path. The others have a name, which the loader looks for in /lib.
  for library in $(LC_ALL=C readelf -ld "$1" | sed -n 's/.*interpreter: \(.*\)]$/\1/p; s|.*(NEEDED).*\[\(.*\)]$|/lib/\1|p'); do
    [ ! -e "$root$library" ] || continue
    found=$(find "$SYSTEM" -path "*-linux-gnu/${library##*/}" -print -quit)
    [ "$found" ] || { echo "build.sh: $1 needs ${library##*/}: add its package to deploy/release/system.sh" >&2; exit 1; }
    take "$found" "$library" 755
    take_libraries "$found"
  done
}

# image NAME UID PROGRAM...: the programs go to /usr/bin. The first one is the command.
image() {
  local name=$1 user=$2 root=$work/$1 program
  shift 2
  mkdir -p "$root"/{usr/bin,etc,tmp}
  chmod 1777 "$root/tmp"
  echo 'hosts: files dns' >"$root/etc/nsswitch.conf"
  take "$authorities" /etc/ssl/certs/ca-certificates.crt 644
  take "${LICENCES:-$here/../../LICENSE}" /usr/share/doc/ursa/copyright 644
  # It tells scanners whose packages these are.
  [ -z "${SYSTEM:-}" ] || take "$SYSTEM/base-files/usr/lib/os-release" /etc/os-release 644
  for program in "$@"; do
    [ -x "$program" ] || { echo "build.sh: there is no program $program" >&2; exit 1; }
    take "$program" "/usr/bin/${program##*/}" 755
    "${STRIP:-strip}" --strip-debug "$root/usr/bin/${program##*/}" 2>/dev/null || true
    take_libraries "$program"
  done
  "$here/image.py" "$out/$name.tar" "$PREFIX$name:$TAG" "$root" "$user" "$(basename "$1")" --help
  echo "$out/$name.tar: $PREFIX$name:$TAG, $(du -h "$out/$name.tar" | cut -f1)"
}

image ursa 5679 "$programs"/{global-cp,zone-cp}
if [ -n "$envoy" ]; then
  if [[ $(LC_ALL=C readelf -d "$programs/ursa-cni") == *NEEDED* ]]; then
    echo "build.sh: $programs/ursa-cni is linked dynamically, and would not run on every node: use \`make images\`" >&2
    exit 1
  fi
  # Under its usual name, whatever the file is called here.
  ln -s "$(readlink -f "$envoy")" "$work/envoy"
  image ursa-proxy 5678 "$programs"/{dataplane,zone-ingress,ursa-cni} "$work/envoy" "$nft" "$ip"
fi
