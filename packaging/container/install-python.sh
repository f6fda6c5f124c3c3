#!/bin/sh
# A step of the Dockerfile. It installs the Python that the images carry in /opt/tidegate, and pip outside that folder.
set -eu
apt-get update
apt-get install --yes --no-install-recommends binutils ca-certificates curl unzip zstd

# interpreter.py needs Python 3.15 itself, which Debian does not have. So the pinned packages are first unpacked as they
# are. They are downloaded into the cache of interpreter.py, which then finds them there.
cd /steps
mkdir -p build/interpreter /bootstrap
grep -F "/linux-$(uname -m | sed s/x86_64/64/)/" packaging/interpreter.lock | while IFS='#' read -r url checksum; do
  file=build/interpreter/$checksum.conda
  curl --fail --silent --show-error --location --retry 3 --output "$file" "$url"
  echo "$checksum  $file" | sha256sum --check --quiet
  unzip -p "$file" 'pkg-*' | tar --extract --zstd --directory /bootstrap
done
[ -e /bootstrap/bin/python3 ] || { echo "error: the images can be built only for amd64 and arm64" >&2; exit 2; }

interpreter='/bootstrap/bin/python3 packaging/interpreter.py'
$interpreter depends >depends
DEBIAN_FRONTEND=noninteractive xargs apt-get install --yes --no-install-recommends <depends
$interpreter install "$(dpkg --print-architecture)" /opt/tidegate
unzip -q -d /steps/pip /bootstrap/lib/python3.*/ensurepip/_bundled/pip-*.whl
rm -r /bootstrap build depends
