#!/bin/sh
# A step of the Dockerfile. It fills /image with Tidegate, without its libraries. The argument is `edge` or `server`.
set -eu
python /steps/pip/pip wheel --no-cache-dir --no-deps --wheel-dir /wheel /source
python /steps/pip/pip install --no-cache-dir --no-compile --no-deps --root /image /wheel/*.whl
packages=$(echo /image/opt/tidegate/lib/python3.*/site-packages)
[ "$1" != edge ] || python /source/packaging/edge_files.py "$packages"
# Tidegate reads this to suggest another image, and not pip, for a missing extra.
echo container >"$(echo "$packages"/tidegate-*.dist-info)/INSTALLER"
install -m 644 /source/packaging/container/healthcheck.py /image/opt
# A container can't write bytecode.
python -m compileall -q -j 0 -s /image -p / "$packages"
