#!/usr/bin/env bash
# Makes the bundle for virtual machines: both packages, install.sh, ursactl and SHA256SUMS in one archive, which works without a network.
#
#   build.sh PROGRAMS OUT ENVOY        `make vm-bundle` calls it
#
# In:    PROGRAMS, the folder with the programs of Ursa; Go, and the Go module proxy once, for nfpm, which writes packages.
# Out:   OUT/ursa-VERSION-linux-ARCH.tar.gz, whose path is the last line.
# Note:  VERSION is that of Cargo.toml; VERSION=1.2.3~test makes another one. KINDS="deb rpm" are its packages.
#        ARCH=arm64 and STRIP=aarch64-linux-gnu-strip are for cross-built programs. With SOURCE_DATE_EPOCH, the same programs give the same bytes.
set -euo pipefail
[ $# = 3 ] || { sed -n '2,/^set/s/^# \{0,1\}//p' "$0"; exit 2; }
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
programs=$1 envoy=$3
mkdir -p "$2"
out=$(cd "$2" && pwd)
: "${KINDS:=deb rpm}" "${VERSION:=$("$here/../version.sh")}"
# The oldest C library that the package may ask for: that of RHEL 9 and Ubuntu 22.04. nfpm.yaml and .cargo/rustc-wrapper say it too.
GLIBC=2.34

die() { printf 'vm-bundle: %s\n' "$*" >&2; exit 1; }
case ${ARCH:-$(uname -m)} in
  amd64 | x86_64) arch=amd64 machine=x86_64 ;;
  arm64 | aarch64) arch=arm64 machine=aarch64 ;;
  *) die "there are packages for amd64 and arm64, not for ${ARCH:-$(uname -m)}" ;;
esac
nfpm=$("$here/nfpm.sh")

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/programs"
for program in ursactl global-cp zone-cp zone-ingress dataplane; do
  [ -x "$programs/$program" ] || die "$programs/$program is missing: build it first"
  cp "$programs/$program" "$work/programs/"
  "${STRIP:-strip}" --strip-debug "$work/programs/$program"
done
cp "$envoy" "$work/programs/envoy"
# A release sets LICENCES to a file that also has the licences of the libraries.
cp "${LICENCES:-$here/../../LICENSE}" "$work/copyright"
for program in "$work"/programs/*; do
  needed=$(grep -aoE 'GLIBC_2\.[0-9]+' "$program" | sort -uV | tail -1)
  [ "$(printf '%s\n' "GLIBC_$GLIBC" "$needed" | sort -V | tail -1)" = "GLIBC_$GLIBC" ] ||
    die "$(basename "$program") needs $needed, and the oldest systems have GLIBC_$GLIBC: unset RUSTC_WRAPPER, run \`cargo clean\`, and build it again"
done

bundle=ursa-$VERSION-linux-$arch
mkdir "$work/$bundle"
cp -r "$here"/{nfpm.yaml,units,scripts} "$work"
for kind in $KINDS; do
  (cd "$work" && VERSION=$VERSION ARCH=$arch "$nfpm" package --config nfpm.yaml --packager "$kind" --target "$bundle/" >/dev/null)
done
# The program is beside its package, because it looks at the machine before anything is installed.
install -m 755 "$here/install.sh" "$work/programs/ursactl" "$work/$bundle/"
sed -i "s/^MACHINE=.*/MACHINE=$machine/" "$work/$bundle/install.sh"
(cd "$work/$bundle" && export LC_ALL=C && sha256sum -- * >"$work/SHA256SUMS" && mv "$work/SHA256SUMS" .)
# Most of it is compressed already.
tar -C "$work" --owner=0 --group=0 --sort=name --mode=u=rwX,go=rX --mtime="@${SOURCE_DATE_EPOCH:-$(date +%s)}" -c "$bundle" |
  gzip -1 -n >"$work/$bundle.tar.gz"
mv "$work/$bundle.tar.gz" "$out/"
echo "$out/$bundle.tar.gz"
