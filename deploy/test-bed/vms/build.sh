#!/usr/bin/env bash
# Makes the file systems that test machines start from: Debian as its installer leaves it, from its own packages.
#
#   build.sh [SUITE...]     bookworm (12) unless named; also trixie (13), whose systemd is newer
#
# In:    root, Debian's packages. PACKAGES="one two" adds more of them.
# Out:   $TOP/roots/SUITE. What is there is not made again: remove it first.
# Note:  `rpm` is in the root, so that a .rpm's files and scripts can be tried.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
: "${PACKAGES:=}"
source "$HERE/../../../.ci/lib.sh"
"$HERE/../possible.sh" machines
as_root "$@"
"$HERE/../../../.ci/prerequisites" machines

# What a cloud's image has, as far as an installer or a mesh can notice; and rpm.
packages=(systemd systemd-sysv dbus libnss-systemd libpam-systemd apt ca-certificates curl iproute2 iputils-ping kmod less
  netcat-openbsd nftables iptables openssl procps python3 sudo rpm $PACKAGES)

# make_root SUITE FOLDER
make_root() {
  rm -rf --one-file-system "$2"
  # Without a network the daily timers of apt can only fail, or hold its lock when somebody else wants it.
  mmdebstrap --mode=root --variant=minbase --include="$(IFS=,; echo "${packages[*]}")" \
    --dpkgopt=force-unsafe-io --dpkgopt=path-exclude='/usr/share/doc/*' --dpkgopt=path-exclude='/usr/share/locale/*' \
    --customize-hook='systemctl --root="$1" mask apt-daily.timer apt-daily-upgrade.timer' \
    --customize-hook='rm -f "$1/etc/hostname" "$1/etc/resolv.conf" && : >"$1/etc/machine-id"' \
    "$1" "$2" http://deb.debian.org/debian
}

mkdir -p "$ROOTS"
exec 9>"$TOP/lock"
flock 9                                      # another clone may be making the same
for suite in "${@:-bookworm}"; do
  [[ $suite =~ ^[a-z]+$ ]] || die "'$suite' is no suite of Debian"
  root=$ROOTS/$suite
  [ ! -e "$root" ] || continue
  download make_root "$suite" "$root.new"
  mv "$root.new" "$root"
  echo "$suite: $(du -sh "$root" | cut -f1), $(chroot "$root" systemctl --version | head -1)"
done
