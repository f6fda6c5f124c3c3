#!/bin/sh
# The entry point of the image `postgres`. The arguments go to the server, for example `-c shared_buffers=1GB`.
set -eu

fail() {
  printf 'error: %s\nhint: %s\n' "$1" "$2" >&2
  exit 2
}

volume=${PGDATA%/*}
[ -w "$volume" ] || fail "$volume is not writable" "mount a volume there. A host directory needs \`chown 1883:1883\`"
# PostgreSQL's lock files hold a process id, which means nothing in another container. The server inherits this lock.
exec 9>>"$PGDATA.lock"
flock --wait 5 9 || fail "another container runs PostgreSQL on $PGDATA" "stop that container first"

if [ ! -e "$PGDATA/PG_VERSION" ]; then
  [ ! -e "$PGDATA" ] || [ -z "$(ls -A "$PGDATA")" ] ||
    fail "$PGDATA is not empty, but has no file PG_VERSION" "check that the right volume is mounted at $volume"
  # The folder gets its name only when it is complete, so an interrupted first start is repeated.
  rm -rf "$PGDATA.new"
  initdb --pgdata="$PGDATA.new" --username=postgres --encoding=UTF8 --locale=C.UTF-8 --data-checksums \
    --auth=reject --no-instructions
  echo "listen_addresses = '*'" >>"$PGDATA.new/postgresql.conf"
  printf '%s\n' 'local all postgres trust' 'local all all scram-sha-256' 'host all all all scram-sha-256' \
    >"$PGDATA.new/pg_hba.conf"
  sync "$PGDATA.new/postgresql.conf" "$PGDATA.new/pg_hba.conf"
  mv --no-target-directory "$PGDATA.new" "$PGDATA"
  sync "$volume"
fi

stored=$(cat "$PGDATA/PG_VERSION")
installed=$(ls /usr/lib/postgresql)
[ "$stored" = "$installed" ] ||
  fail "$PGDATA holds data of PostgreSQL $stored, which PostgreSQL $installed in this image can't open" \
    "start the image that wrote the data, and follow \`tidegate manual operate/upgrade-postgres\`"

rm -f "$PGDATA/postmaster.pid" /var/run/postgresql/.s.PGSQL.*.lock
# Kubernetes makes a volume writable for the pod's group, and PostgreSQL refuses such a folder.
chmod 700 "$PGDATA"
exec postgres "$@"
