#!/bin/sh
# A step of the Dockerfile. It installs Tidegate without its libraries, in /image and in /edge-image.
set -eu

pip wheel --no-cache-dir --no-deps --wheel-dir /wheel /source
python3 -m venv --without-pip /opt/tidegate
pip --python /opt/tidegate/bin/python install --no-cache-dir --no-compile --no-deps /wheel/*.whl
packages=$(echo /opt/tidegate/lib/python3*/site-packages)
# Tidegate reads this to suggest another image, and not pip, for a missing extra.
echo container >"$(echo "$packages"/tidegate-*.dist-info)/INSTALLER"
install -m 644 /source/packaging/container/healthcheck.py /opt

copy_to() {
  mkdir "$1"
  cp -a --parents /opt/healthcheck.py /opt/tidegate/bin/tidegate /opt/tidegate/share "$packages" "$1"
}

# A container can't write bytecode. An edge's image saves the bytecode of the other components.
python3 -m compileall -q -j 0 -x '/site-packages/tidegate_(alarms|bridge|core|devtools|sim|sinks|tui)/' "$packages"
copy_to /edge-image
python3 -m compileall -q -j 0 "$packages"
copy_to /image
rm -r /opt/tidegate /wheel
