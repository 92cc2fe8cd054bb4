# shellcheck shell=bash
# Sourced by test.sh, after mesh.sh: the servers in the zone west, and their clients. Only the clients' own results count.
: "${out:?}"
APPS=(postgres redis nginx grpc)
declare -A PORT=([postgres]=5432 [redis]=6379 [nginx]=8080 [grpc]=9000)
PATH=$PATH:$(printf '%s\n' /usr/lib/postgresql/*/bin | sort -V | tail -1)
export PGHOST=db.svc.west.mesh.local PGUSER=postgres PGCONNECT_TIMEOUT=10

# The command that makes one call over a new connection.
declare -A CALL=(
  [postgres]="psql -XAtc 'select 1'"
  [redis]="redis-cli -e -h cache.svc.west.mesh.local publish news hello"
  [nginx]="curl -fsS http://web.svc.west.mesh.local:8080/"
  [grpc]="$LAB/grpc call orders.svc.west.mesh.local:9000"
)
# The command that holds one session open, and prints what arrives. It does not reconnect: it ends with its connection.
declare -A SESSION=(
  [postgres]="psql -XAt -v ON_ERROR_STOP=1 -f <(echo 'begin;'; yes 'select now(), pg_sleep(0.2);')"
  [redis]="stdbuf -oL redis-cli -h cache.svc.west.mesh.local subscribe news"
  [nginx]="curl -fsSN http://web.svc.west.mesh.local:8080/download"
  [grpc]="$LAB/grpc watch orders.svc.west.mesh.local:9000"
)

servers() {
  local nobody=(setpriv --reuid 65534 --regid 65534 --clear-groups env -C /)
  machine west db "${PORT[postgres]}:tcp"
  must "${nobody[@]}" initdb --no-sync -U postgres -A trust --locale C "$LAB/db/data"
  echo 'host all all all trust' >>"$LAB/db/data/pg_hba.conf"
  start postgres ip netns exec db "${nobody[@]}" postgres -D "$LAB/db/data" -h '*' -p 5432 -k ''

  machine west cache "${PORT[redis]}:tcp"
  start redis ip netns exec cache redis-server --dir "$LAB/cache" --save '' --protected-mode no

  machine west web "${PORT[nginx]}:http"
  truncate -s 1G "$LAB/web/download"
  echo "daemon off; pid $LAB/web/pid; events {}
    http { access_log off; $(printf "%s_temp_path $LAB/web/temp; " client_body proxy fastcgi uwsgi scgi)
      server { listen 8080; root $LAB/web; location = / { return 200 ok; } location = /download { limit_rate 1k; } } }" >"$LAB/web/nginx.conf"
  start nginx ip netns exec web nginx -e stderr -c "$LAB/web/nginx.conf"

  machine west orders "${PORT[grpc]}:grpc"
  start grpc ip netns exec orders "$LAB/grpc" serve :9000
}

# call MACHINE APP
call() { on "$1" timeout 20 bash -c "${CALL[$2]}"; }
is_refused() { ! call "$@"; }
# hold MACHINE APP: opens the session MACHINE-APP.
hold() { start "$1-$2" ip netns exec "$1" bash -c "exec ${SESSION[$2]}"; }

# keep_calling MACHINE APP: makes about two calls a second. Each adds a line to the log calls-APP: `ok`, or the error.
keep_calling() {
  local said
  while sleep 0.5; do
    if said=$(call "$@" 2>&1); then echo ok; else echo "$(date +%T) ${said//$'\n'/ }"; fi
  done >>"$out/log/calls-$2" &
  disown
}

size() { stat -c %s "$out/log/$1"; }
# moves_on LOG SIZE: whether the log has grown beyond this size, or its session has ended.
moves_on() { [ "$(size "$1")" -gt "$2" ] || { [ -n "${pids[$1]:-}" ] && has_ended "$1"; }; }

# foretold APPS ARGUMENT...: checks that the plan of this ursactl command names the port of each app. The next `undisturbed` lets their sessions close.
foretold() {
  local app plan
  may_close=$1 plan=$(ctl "${@:2}" --plan 2>&1)
  for app in $may_close; do check "the plan says that sessions close" "$app" grep -q "closes the connections at port ${PORT[$app]}" <<<"$plan"; done
}

# undisturbed WHAT: checks that the sessions of shop still get data, and that none of its calls has failed since the last check. A closed session is opened
# again, so that the next check judges only the next change.
declare -A judged
may_close=''
undisturbed() {
  local app log until new harm='' closed=''
  sleep $((DRAIN + 2))
  declare -A before
  for log in "${APPS[@]/#/shop-}" "${APPS[@]/#/calls-}"; do before[$log]=$(size "$log"); done
  until=$((SECONDS + PATIENCE))
  for log in "${!before[@]}"; do
    until moves_on "$log" "${before[$log]}"; do
      [ "$SECONDS" -lt "$until" ] || { harm+="$log hangs; " && break; }
      sleep 0.2
    done
  done
  for app in "${APPS[@]}"; do
    if has_ended "shop-$app"; then
      if [[ $may_close == *$app* ]]; then closed+=" $app"; else harm+="the session with $app was closed; "; fi
      hold shop "$app"
    fi
    mapfile -t -s "${judged[$app]:-0}" new <"$out/log/calls-$app"
    judged[$app]=$((${judged[$app]:-0} + ${#new[@]}))
    harm+=$(printf '%s\n' "${new[@]}" | awk -v app="$app" '$0 != "ok" && NF && !failed++ { first = $0 }
      END { if (failed) printf "%d calls to %s failed, the first at %s; ", failed, app, first }')
  done
  check "$1" "${harm:-no call failed, and no session closed${closed:+ except$closed}}" test -z "$harm"
  may_close=''
}
