# Sourced by the other scripts: where things lie, and how to get into a machine's namespaces.
#
# A "virtual machine" is a real Debian with systemd as its first process, in namespaces of its own (network, mounts,
# processes, host name, cgroups) on this machine's kernel. All of them are on the bridge of the Kubernetes clusters beside this folder:
#
#   lan    198.18.0.0/24     a bridge in the namespace k8s-lan (.1): "the world outside"; tests and clients run there
#   NAME   198.18.0.101 on   one address each, in the order in which they are first started; a cluster's node is 198.18.0.1N
#
# Whoever wants a network of his own sets LAN_NS, its namespace, and LAN, the first three numbers of its addresses.
# 198.18.0.0/15 is set aside for tests (RFC 2544). Nothing is routed between these namespaces and this machine's own
# network, so no packet can leave the machine; up.sh also makes the range unreachable in the machine's own routing.

HERE=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# Outside the repository, so that all clones on a machine build it once. Not URSA_...: Ursa's programs refuse such variables that they do not know.
: "${TEST_BED:=${XDG_CACHE_HOME:-$HOME/.cache}/ursa/test-bed}"
: "${LAN_NS:=k8s-lan}" "${LAN:=198.18.0}"
export TEST_BED LAN_NS LAN
TOP=$TEST_BED/vms                            # build.sh puts roots/ here, up.sh state/
ROOTS=$TOP/roots
LAN_IP=$LAN.1
# An ordinary user's PATH leaves out the folders of nft and ip.
PATH=$PATH:/usr/sbin:/sbin

# What would reach beyond a machine: the clock is the kernel's, and all of them, and their host, share it. Whoever starts or
# enters a machine gives these up first.
NO_CAPABILITIES=-sys_time,-sys_module,-sys_rawio,-syslog,-wake_alarm,-mac_admin,-mac_override

die() { printf '%s: %s\n' "$(basename "$0")" "$*" >&2; exit 1; }
usage() { sed -n '2,/^set/s/^# \{0,1\}//p' "$0"; exit 2; }

# as_root ARGUMENTS...: starts the script again by sudo, if it is not root that has called it.
as_root() {
  [ "$(id -u)" != 0 ] || return 0
  command -v sudo >/dev/null || die "needs root"
  exec sudo --preserve-env "TEST_BED=$TEST_BED" "LAN_NS=$LAN_NS" "LAN=$LAN" "PATH=$PATH" "$0" "$@"
}

# vm NAME: sets the variables of that machine.
vm() {
  [[ $1 =~ ^[a-z][a-z0-9-]{0,10}[a-z0-9]$ ]] || die "a machine's name is 2 to 12 of a-z, 0-9 and -, not '$1'"
  [ "$1" != lan ] || die "'lan' is the world outside the machines"
  NAME=$1 NS=vm-$1 STATE=$TOP/state/$1
}

# keeper_pid: the process that starts the machine, and starts it again when it reboots; fails if there is none.
# Its command line is checked, since a number may have been given to another process.
keeper_pid() {
  local pid
  pid=$(cat "$STATE/pid" 2>/dev/null) || return 1
  tr '\0' ' ' 2>/dev/null <"/proc/$pid/cmdline" | grep -q "run.sh $NAME " || return 1
  echo "$pid"
}

# init_pid: the machine's first process, as seen from outside; fails while the machine is off. Until it is called systemd it
# still sees the files of the caller's machine, and nobody must be led there.
init_pid() {
  local keeper unshare
  keeper=$(keeper_pid) || return 1
  unshare=$(pgrep -P "$keeper" -x unshare) || return 1
  pgrep -P "$unshare" -x systemd || return 1
}

has_only_cgroup2() { [ -e /sys/fs/cgroup/cgroup.controllers ]; }

# list_cgroups: the machine's cgroups, one folder per hierarchy. They lie below those of whoever calls this, so that what
# holds for the caller holds for the machine.
list_cgroups() {
  local id names path
  # Version 2 allows no limits below a cgroup that has processes, so the machine's cgroup is at the top.
  if has_only_cgroup2; then
    echo "/sys/fs/cgroup/vm-$NAME"
    return
  fi
  while IFS=: read -r id names path; do
    case $names in
      name=systemd) names=systemd ;;
      '') names=unified ;;
    esac
    [ ! -d "/sys/fs/cgroup/$names" ] || echo "/sys/fs/cgroup/$names${path%/}/vm-$NAME"
  done </proc/self/cgroup
}

# clear_cgroups: removes them, once the last process is gone.
clear_cgroups() {
  local path
  while read -r path; do
    for _ in {1..100}; do
      [ -d "$path" ] || break
      find "$path" -depth -type d -exec rmdir {} + 2>/dev/null || sleep 0.1
    done
    [ ! -d "$path" ] || return 1
  done < <(cat "$STATE/cgroups" 2>/dev/null)
}
