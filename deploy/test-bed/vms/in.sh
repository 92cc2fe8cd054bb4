#!/usr/bin/env bash
# Runs a command on a test machine, as root, as an ssh session would; standard input and output are passed on.
#
#   in.sh NAME COMMAND...
#   in.sh lan COMMAND...        outside the machines, on their bridge; files and processes are those of the caller
#
# To copy:     tar -c FILE | in.sh NAME tar -xC /tmp
# To reboot:   in.sh NAME systemctl reboot; up.sh NAME
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
[ $# -ge 2 ] || usage
as_root "$@"
place=$1
shift
if [ "$place" = lan ]; then
  exec nsenter --net="/run/netns/$LAN_NS" "$@"
fi
vm "$place"
pid=$(init_pid) || die "$NAME is not running: up.sh $NAME"
# The command joins the machine's cgroups, so that it counts as the machine's. With version 2, it must join before it enters their namespace.
join='for group in /sys/fs/cgroup/*/cgroup.procs; do echo 0 >"$group"; done'
if has_only_cgroup2; then
  echo 0 >"$(cat "$STATE/cgroups")/init.scope/cgroup.procs"
  join=true
fi
# A shell outside of the machine's processes waits for the command, and not nsenter: systemd stops all processes for a moment when a machine ends, and
# nsenter would stop itself with its command until somebody continues it. The machine could not end before that.
exec nsenter --no-fork --target "$pid" --net --mount --pid --uts --ipc --cgroup \
  sh -c '"$@"; exit $?' sh \
  env -i -C /root HOME=/root USER=root LOGNAME=root LANG=C.UTF-8 TERM="${TERM:-dumb}" \
  PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
  setpriv --bounding-set="$NO_CAPABILITIES" sh -c "$join"'; exec "$@"' sh "$@"
