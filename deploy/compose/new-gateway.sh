#!/bin/sh
# Prepares this folder for a new gateway: it writes .env, and creates the volume for the backups.
#     ./new-gateway.sh gw.example.com
# The name is random, because Compose finds containers and volumes by the name alone. Compose deletes every volume that
# it has created at `down --volumes`, so the volume for the backups is created here.
set -eu
cd "$(dirname "$0")"

fail() {
  printf 'error: %s\nhint: %s\n' "$1" "$2" >&2
  exit 2
}

host='([^[:space:][:punct:]]([^[:space:][:punct:]]|[._-])*|[[:xdigit:]]*:[[:xdigit:]]*:[[:xdigit:]:.]*)'
[ $# = 1 ] && printf %s "$1" | tr '\n' ' ' | grep -Eqx "$host(,$host)*" ||
  fail "give the DNS name or IP address at which sites reach this server, without a port or brackets" \
    "for example: $0 gw.example.com; for another port than 8883, then add TIDEGATE_SITE_PORT to .env"
[ ! -e .env ] && [ ! -L .env ] ||
  fail "$(pwd)/.env already belongs to a gateway; nothing was changed" \
    "to start or upgrade that gateway, run \`docker compose up --wait\`; for a second one, copy this folder without .env"
[ -z "${COMPOSE_PROJECT_NAME-}" ] ||
  fail "this shell's COMPOSE_PROJECT_NAME would make Compose use another gateway; nothing was changed" \
    "run \`unset COMPOSE_PROJECT_NAME\`"
engine=${ENGINE:-$(command -v docker || command -v podman)} ||
  fail "a gateway in containers needs Docker or Podman" "on Debian or Ubuntu, run: sudo apt install docker.io"

random=$(od -An -N6 -tx1 /dev/urandom)
name=tidegate-$(echo "$random" | tr -d ' ')
$engine volume create "${name}_backups" > /dev/null
set -C
printf '%s\n' "COMPOSE_PROJECT_NAME=$name" "TIDEGATE_HOST=$1" TIDEGATE_KAFKA_PORTS=closed > .env
echo "wrote $(pwd)/.env for the new gateway $name; start it with \`docker compose up --wait\`"
