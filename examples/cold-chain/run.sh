#!/bin/bash
# Runs the cold chain on this machine until Ctrl+C. All data and logs go into FOLDER, and the next run continues there.
# Usage: bash run.sh FOLDER
set -eu

fail() { echo "error: $1" >&2; exit 2; }

# Debian and Ubuntu keep PostgreSQL's server programs outside PATH.
for programs in /usr/lib/postgresql/*/bin; do PATH=$PATH:$programs; done
[ $# = 1 ] || fail "name a folder for the data, as in: bash $0 ~/cold-chain"
[ "$EUID" != 0 ] || fail "PostgreSQL refuses to run as root. Run this script as another user."
command -v initdb >/dev/null || fail "PostgreSQL is not installed. On Debian or Ubuntu, run: sudo apt install postgresql"
command -v tidegate >/dev/null || fail "tidegate is not in PATH. In a checkout, run: . .venv/bin/activate"

example=$(dirname "$(realpath "$0")")
data=$(realpath --canonicalize-missing "$1")
core=127.0.0.1:29092
mkdir -p "$data/logs"
exec 9>"$data/lock"
flock --nonblock 9 || fail "the cold chain is already running in $data"
rm -f "$data"/{core,edge}.ready

# start NAME COMMAND... runs a program in the background, in its own session, so that only `stop` signals it.
names=() pids=()
start() {
  setsid "${@:2}" >"$data/logs/$1.log" 2>&1 &
  names=("$1" "${names[@]}") pids=($! "${pids[@]}")
}

# Stops the programs in the reverse order of their start. PostgreSQL needs SIGINT to disconnect an open psql.
stop() {
  trap '' INT
  for i in "${!pids[@]}"; do
    if [ "${names[i]}" = postgres ]; then signal=INT; else signal=TERM; fi
    kill -s $signal "${pids[i]}" 2>/dev/null && wait "${pids[i]}" 2>/dev/null || true
  done
}
trap stop EXIT
trap 'exit 0' INT TERM HUP

# wait_for COMMAND... repeats a command until it succeeds, and fails if one of the programs has exited.
wait_for() {
  until "$@"; do
    for i in "${!pids[@]}"; do
      kill -0 "${pids[i]}" 2>/dev/null || fail "${names[i]} has exited: $(tail -n 3 "$data/logs/${names[i]}.log")"
    done
    sleep 0.2
  done
}

# This PostgreSQL has no TCP port. Only you can log in, through a socket in the folder.
unset "${!PG@}"
export PGHOST=$data
if [ ! -d "$data/postgres" ]; then
  initdb --auth=peer --encoding=UTF8 --no-locale "$data/postgres" >/dev/null
  echo "CREATE DATABASE sensors" | postgres --single -D "$data/postgres" -c log_checkpoints=off postgres >/dev/null
fi
start postgres postgres -D "$data/postgres" -k "$data" -h ""
start core tidegate core --listen $core --data-dir "$data/core" --ready-file "$data/core.ready"
wait_for pg_isready --quiet --dbname sensors
wait_for test -e "$data/core.ready"

start bridge tidegate bridge --core $core --listen 127.0.0.1:21884
start sink tidegate sink postgres --core $core --config "$example/sink-postgres.toml"
start alarms tidegate alarms --core $core --config "$example/alarms.toml"
start edge tidegate edge --config "$example/edge.toml" --data-dir "$data/edge" --ready-file "$data/edge.ready"
wait_for test -e "$data/edge.ready"
start freezers python3 "$example/freezers.py"

fresh="SELECT count(*) >= 3 FROM readings_current WHERE event_time > to_timestamp($(date +%s))"
has_rows() { [ "$(psql -XAt sensors -c "$fresh" 2>/dev/null)" = t ]; }
wait_for has_rows
echo "The freezers' readings are arriving in PostgreSQL. Press Ctrl+C to stop."
wait_for false
