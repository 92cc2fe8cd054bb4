#!/usr/bin/env bash
# Makes all files of a release from the last commit. docs/develop/release.md lists them.
#
#   build.sh OUT        `make release` calls it
#
# In:    ARCHES="amd64 arm64". PREFIX=registry.example.com/ is the registry that the images and charts name. PROFILE=debug builds faster, for tests.
# Out:   the files, in OUT, which is replaced.
# Note:  it runs on Debian 12, x86-64: the images get the packages of that release.
set -euo pipefail
[ $# = 1 ] || { sed -n '2,/^set/s/^# \{0,1\}//p' "$0"; exit 2; }
out=$(realpath -m "$1")
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
: "${ARCHES:=amd64 arm64}" "${PREFIX:=localhost/}" "${PROFILE:=release}"
version=$(deploy/version.sh)
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
PROGRAMS=(ursactl global-cp zone-cp dataplane zone-ingress demo echo-workload)

die() { printf 'release: %s\n' "$*" >&2; exit 1; }
[[ $(uname -m) == x86_64 && $(cat /etc/debian_version 2>/dev/null) == 12.* ]] || die "run it on Debian 12, x86-64, such as in the container rust:1-bookworm"
[[ $ARCHES =~ ^(amd64|arm64|amd64\ arm64)$ ]] || die "ARCHES must be amd64, arm64 or \"amd64 arm64\""
[[ $PROFILE =~ ^(release|debug)$ ]] || die "PROFILE must be release or debug"
[[ $PREFIX =~ ^[a-z0-9][a-z0-9._:/-]*/$ ]] || die "PREFIX must be in lower case and end with a slash, such as registry.example.com/mesh/"
[[ ! -e $out || -e $out/SHA256SUMS ]] || die "$out holds no release, so it is not replaced: name another folder"
.ci/prerequisites release
[ -z "$(git status --porcelain)" ] || die "a release is made of a commit, and \`git status\` shows changes: commit or stash them"
for chart in deploy/charts/*/Chart.yaml; do
  [ "$(grep -cxF -e "version: $version" -e "appVersion: $version" "$chart")" = 2 ] || die "$chart has another version than Cargo.toml: run deploy/version.sh $version"
done

# Nothing of this machine, this folder or this hour may reach a file. Source: https://reproducible-builds.org/docs/
umask 022
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct) URSA_COMMIT=$(git rev-parse --short=12 HEAD)
export SOURCE_DATE_EPOCH URSA_COMMIT PREFIX LC_ALL=C TZ=UTC VERSION=$version TAG=$version URSACTL_DEFAULT_REGISTRY=$PREFIX
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
files=$work/files
mkdir "$files"

# pack FOLDER ARCHIVE: the folder of $work, as a .tar.gz among the files.
pack() { tar -C "$work" --owner=0 --group=0 --sort=name --mode=u=rwX,go=rX --mtime="@$SOURCE_DATE_EPOCH" -c "$1" | gzip -n >"$files/$2"; }

# compile MACHINE: builds the programs for x86_64 or aarch64.
compile() (
  local triple=$1-unknown-linux-gnu from to flags=(--locked --target "$1-unknown-linux-gnu")
  [ "$PROFILE" = debug ] || flags+=(--release)
  # Paths reach the programs in the messages of panics. The last prefix that fits counts.
  RUSTFLAGS="" CFLAGS=""
  while read -r to from; do
    RUSTFLAGS+=${RUSTFLAGS:+$'\x1f'}--remap-path-prefix=$from=$to CFLAGS+=" -ffile-prefix-map=$(printf %q "$from")=$to"
  done <<<"/ursa $PWD"$'\n'"/cargo ${CARGO_HOME:-$HOME/.cargo}"$'\n'"/target $target"
  # mimalloc holds the time of its build. It is not built again for each commit, so that time is fixed. Line tables would be stripped anyway.
  export CARGO_ENCODED_RUSTFLAGS=$RUSTFLAGS "CFLAGS_${triple//-/_}=$CFLAGS" CC_SHELL_ESCAPED_FLAGS=1 SOURCE_DATE_EPOCH=0 CARGO_INCREMENTAL=0 \
    CARGO_PROFILE_RELEASE_DEBUG=false CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
  unset RUSTFLAGS CFLAGS RUSTC_WORKSPACE_WRAPPER
  cargo build "${flags[@]}" "${PROGRAMS[@]/#/--bin=}"
  # The CNI plugin runs on nodes whose C library is not known.
  cargo rustc "${flags[@]}" -p ursa-cni --bin ursa-cni -- -C target-feature=+crt-static
)

# First what can fail quickly.
for arch in $ARCHES; do
  echo "== $arch: Envoy, and the packages for the images"
  deploy/release/system.sh "$arch" "$work/system-$arch"
done

for arch in $ARCHES; do
  [ "$arch" = amd64 ] && machine=x86_64 || machine=aarch64
  export ARCH=$arch STRIP=$machine-linux-gnu-strip SYSTEM=$work/system-$arch
  built=$target/$machine-unknown-linux-gnu/$PROFILE suffix=${version}_linux_$arch
  echo "== $arch: programs"
  compile "$machine"
  export LICENCES=$work/licences-$arch
  deploy/release/licences.py "$machine-unknown-linux-gnu" >"$LICENCES"
  # The demo finds its files where they are in the repository, so the commands of the manual work here too.
  folder=$work/ursa-programs_$suffix
  mkdir -p "$folder/bin"
  for program in "${PROGRAMS[@]}"; do "$STRIP" --strip-debug -o "$folder/bin/$program" "$built/$program"; done
  cp "$SYSTEM/envoy" "$folder/bin/"
  cp deploy/release/demo.sh "$folder/"
  cp "$LICENCES" "$folder/LICENCES.txt"
  cp "$LICENCES" "$files/ursa-licences_$suffix.txt"
  git archive HEAD LICENSE CHANGELOG.md README.md SECURITY.md docs deploy/demo deploy/monitoring deploy/kubernetes/shop.yaml | tar -x -C "$folder"
  pack "ursa-programs_$suffix" "ursa-programs_$suffix.tar.gz"
  cp "$folder/bin/ursactl" "$files/ursactl_$suffix"

  echo "== $arch: packages"
  deploy/vm/build.sh "$built" "$files" "$SYSTEM/envoy" | sed '$d'
  tar -x -f "$files/ursa-$version-linux-$arch.tar.gz" -C "$files" --strip-components=1 --wildcards '*.deb' '*.rpm'

  echo "== $arch: images"
  deploy/images/build.sh "$built" "$work/images" "$SYSTEM/envoy" >/dev/null
  for image in ursa ursa-proxy; do mv "$work/images/$image.tar" "$files/$image-image_$suffix.tar"; done
  deploy/release/sbom.py "$machine-unknown-linux-gnu" "$SYSTEM/envoy" "$files"/*-image_"$suffix".tar >"$files/ursa-sbom_$suffix.cdx.json"
done

# The workflow adds ursactl for macOS, which has a few other libraries.
deploy/release/licences.py aarch64-apple-darwin >"$files/ursa-licences_${version}_macos.txt"

echo "== charts"
git archive HEAD:deploy/charts | tar -x -C "$work"
for chart in ursa-global ursa-zone; do
  sed -i "s|repository: localhost/\([a-z-]*\).*|repository: $PREFIX\1|" "$work/$chart/values.yaml"
  pack "$chart" "$chart-$version.tgz"
done

(cd "$files" && sha256sum -- * >"$work/SHA256SUMS" && mv "$work/SHA256SUMS" .)
rm -rf "$out"
mkdir -p "$(dirname "$out")"
mv "$files" "$out"
du -h "$out"/*
