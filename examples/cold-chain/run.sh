#!/bin/bash
# Runs the cold chain on this machine until Ctrl+C. All data and logs go into FOLDER, and the next run continues there.
# Usage: bash run.sh FOLDER
set -eu

fail() { echo "error: $1" >&2; exit 2; }
[ $# = 1 ] || fail "name a folder for the data, as in: bash $0 ~/cold-chain"
command -v tidegate >/dev/null || fail "tidegate is not in PATH. In a checkout, run: . .venv/bin/activate"
example=$(dirname "$(realpath "$0")")

# A folder from an earlier version of this script keeps its database and its edge. The file core.toml lets `tidegate dev` use the folder.
if [ -e "$1/edge/event-log.db" ] && [ -d "$1/core" ] && [ ! -e "$1/core.toml" ]; then
  flock --nonblock "$1/lock" mv "$1/edge" "$1/edge-shop-7" || fail "the cold chain is already running in $1"
  touch "$1/core.toml"
fi

# This reads the gateway's output, which is one line of JSON when the gateway is ready, and ends when it exits.
run_freezers() {
  read -r gateway || exit 0
  python3 "$example/freezers.py" &
  trap 'kill $! 2>/dev/null' EXIT
  psql=$(python3 -c 'import json, sys; print(json.loads(sys.argv[1])["psql"])' "$gateway")
  fresh="SELECT count(*) >= 3 FROM readings_current WHERE event_time > to_timestamp($(date +%s))"
  until [ "$(eval "$psql" '-XAtc "$fresh"' 2>/dev/null)" = t ]; do
    read -rt 0.2 || [ $? -gt 128 ] || exit 0
  done
  echo "The freezers' readings are arriving in PostgreSQL. Press Ctrl+C to stop."
  read -r || true
}

# The gateway's messages pass through cat. On a terminal, its status line would erase this script's message.
export TIDEGATE_SINK_POSTGRES_CONFIG=$example/sink-postgres.toml
exec tidegate dev --data-dir "$1" --postgres --edge "$example/edge.toml" --alarms "$example/alarms.toml" \
  --kafka-ports 29092,29093,29094 --uplink-port 21884 --json > >(run_freezers) 2> >(trap '' INT; cat >&2)
