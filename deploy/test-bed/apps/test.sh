#!/usr/bin/env bash
# Calls PostgreSQL, Redis, nginx and a gRPC server in another zone while the mesh changes. No call may fail, and no session may close.
# Two changes are exceptions, and their plans must say so: a lost permission closes that caller's sessions, and a MeshTLS all those of its proxies.
#
#   test.sh PROGRAMS ENVOY OUT        `make test-apps` calls it
#
# In:    PROGRAMS, the folder with the programs of Ursa. Needs what `.ci/prerequisites apps` installs.
# Out:   a line for each check, OUT/report.json, and the logs in OUT/log. Exit 0 if nothing failed.
# Note:  all programs run in namespaces of their own. Each wait lasts at most 60 seconds; SLACK=n multiplies that.
set -uo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# shellcheck source=deploy/test-bed/clusters/lib.sh
source "$here/../clusters/lib.sh"
[ $# = 3 ] || usage
as_root "$@"
mkdir -p "$3"
programs=$(realpath "$1") envoy=$(realpath "$2") out=$(realpath "$3")
if [ -z "${IN_NAMESPACES:-}" ]; then
  go_for_tests -C "$here" build -o "$out/grpc" . || exit
  rm -rf "$out/log"
  IN_NAMESPACES=1 exec unshare --net --mount --pid --fork --kill-child --mount-proc "$0" "$@"
fi
unset http_proxy https_proxy all_proxy HTTP_PROXY HTTPS_PROXY ALL_PROXY
umask 022
CHECK=1 PATIENCE=$((60 * ${SLACK:-1}))
# shellcheck source=deploy/test-bed/tell.sh
source "$here/../tell.sh"
# shellcheck source=deploy/test-bed/at-rest.sh
source "$here/../at-rest.sh"
# shellcheck source=deploy/test-bed/apps/mesh.sh
source "$here/mesh.sh"
# shellcheck source=deploy/test-bed/apps/apps.sh
source "$here/apps.sh"
trap 'report "Applications"' EXIT
# The first process of a namespace gets only the signals that it handles.
trap 'check "the test runs to its end" interrupted false; exit 1' INT TERM
check_at_rest() { until_ok "$AT_REST" is_at_rest api /_in-effect; }

step "Servers in west, clients in east"
global
zone east
zone west
servers
machine east shop
machine east reports
apply "$(allowing east/shop)"
for app in "${APPS[@]}"; do
  until_ok "shop calls $app" call shop "$app"
  hold shop "$app"
  keep_calling shop "$app"
done
undisturbed "nothing changes"

# This step is the first change. After a MeshProxyPatch, a sidecar has all names and no longer asks its zone for any.
step "The zone control planes are down"
for name in east west; do
  stop "$name"
  undisturbed "$name is down"
done
for name in east west; do start_zone "$name"; done
until_ok "all proxies are back" is_at_rest api /_in-effect
undisturbed "both zones are back"

step "Every kind of policy"
kinds=$(api /_resources | jq -r '.resources[] | select(.policy.isTargetRef) | .name')
missing=$(for kind in $kinds; do grep -q "^- {type: $kind," "$here/policies.yaml" || echo "$kind"; done | paste -sd ' ')
check "policies.yaml has every kind" "${missing:-$(wc -w <<<"$kinds") kinds}" test -n "$kinds" -a -z "$missing"
mapfile -t policies < <(sed -n 's/^- //p' "$here/policies.yaml")
for policy in "${policies[@]}"; do
  read -r _ kind _ name _ <<<"${policy//,/}"
  [ "$kind" != MeshTLS ] || foretold "${APPS[*]}" apply -f - <<<"$policy"
  apply "$policy"
  undisturbed "a $kind is written"
  [ "$kind" != MeshTLS ] || foretold "${APPS[*]}" delete "$kind" "$name"
  # The plan names these ports for the caller that loses its permission. The sessions of shop must stay.
  [ "$kind" != MeshTrafficPermission ] || { foretold "postgres redis" delete "$kind" "$name"; may_close=''; }
  must ctl delete "$kind" "$name" --wait
  undisturbed "it is deleted"
done

step "A caller gets and loses its permission"
apply "$(allowing east/shop east/reports)"
for app in "${APPS[@]}"; do until_ok "reports calls $app" call reports "$app"; done
hold reports postgres
hold reports redis
undisturbed "reports is allowed"
for app in postgres redis; do check "reports has a session" "with $app" runs "reports-$app"; done
foretold "postgres redis" apply -f - < <(allowing east/shop)
# The sessions of shop must stay.
may_close=''
apply "$(allowing east/shop)"
for app in postgres redis; do until_ok "its session with $app is cut off" has_ended "reports-$app"; done
for app in "${APPS[@]}"; do until_ok "its calls to $app are refused" is_refused reports "$app"; done
undisturbed "reports is no longer allowed"

step "A zone joins and leaves"
zone north
until_ok "all proxies know north" is_at_rest api /_in-effect
undisturbed "north has joined"
stop ingress-north
stop north
until_ok "north is deleted" ctl delete zone north
until_ok "no proxy knows north" is_at_rest api /_in-effect
undisturbed "north has left"

step "The CA rotates"
must ctl ca rotate identity --follow
undisturbed "each zone has a new CA"

check_at_rest
[ "$failed" = 0 ]
