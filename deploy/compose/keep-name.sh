#!/bin/sh
# Writes the name of this folder's gateway into .env, if it was started without one. `make images` runs this.
# Compose has labelled each container with its folder, so a copy of the folder never gets another gateway's name.
# A container that is older than .env proves nothing, because its folder may have moved and left this path to another.
#     sh keep-name.sh docker
set -eu
engine=$1
cd "$(dirname "$0")"
if [ ! -e .env ] || grep -Eq '^[[:space:]]*(export[[:space:]]+)?COMPOSE_PROJECT_NAME[[:space:]]*=' .env; then
  exit 0
fi
born=$(stat -c %.3W .env 2>/dev/null | tr -cd 0-9) && [ "${born:-0}" -gt 0 ] || exit 0  # in doubt, Compose asks for the name
label=com.docker.compose.project
names=$(
  for folder in "$(pwd)" "$(pwd -P)"; do
    for container in $($engine ps --all --quiet --filter "label=$label.working_dir=$folder"); do
      created=$($engine inspect --format '{{json .Created}}' "$container" | tr -d '"')
      [ "$(date -d "$created" +%s%3N)" -ge "$born" ] || continue
      $engine inspect --format "{{index .Config.Labels \"$label\"}}" "$container"
    done
  done | sort -u
)
# Any other name came from `docker compose -p` or from the shell, and still does.
if [ "$names" = tidegate ]; then
  printf '\nCOMPOSE_PROJECT_NAME=tidegate\n' >> .env
  echo "added COMPOSE_PROJECT_NAME=tidegate to $(pwd)/.env, because this folder's gateway has that name"
fi
