#!/bin/sh
# A step of the Dockerfile. It fills /image with Python and with the libraries of the extras that the arguments name.
set -eu
. /steps/copy-debian.sh

python /steps/requirements.py /steps/pyproject.toml "$@" >/steps/requirements.txt
python /steps/pip/pip install --no-cache-dir --no-compile --only-binary :all: -r /steps/requirements.txt
library=$(echo /opt/tidegate/lib/python3.*)
packages=$library/site-packages
strip --preserve-dates "$packages"/cryptography/hazmat/bindings/*.so
rm -rf "$packages"/pyarrow/include "$packages"/pyarrow/tests

# Precompile bytecode: the container can't write it, and starts three times slower without it. These are barely used.
unused='/site-packages/(pygments/lexers|pydantic/v1|cffi|pycparser)/'
if [ "$*" = edge ]; then
  python /steps/pip/pip uninstall --yes $(cd /steps && python -c 'import edge_files; print(*edge_files.UNUSED_LIBRARIES)')
  # An edge does not import these modules, so their source is enough.
  unused="$unused|^$library/(_pyrepl|multiprocessing|profiling|unittest|xml|xmlrpc)/|/encodings/(cp|mac|iso)"
  unused="$unused|^$library/(_pydecimal|_pyio|doctest|imaplib|mailbox|optparse|pdb|pickletools|pydoc)\.py"
fi
python -m compileall -q -j 0 -x "$unused" "$library"

mkdir /image
cp -a --parents /opt/tidegate /etc/ssl/certs/ca-certificates.crt /usr/share/zoneinfo /image
copy_libraries /opt/tidegate/bin/python
copy_package_records ca-certificates tzdata
make_system_files tidegate /var/lib/tidegate

cd /image
install -d -o 1883 -g 1883 etc/tidegate

# The defaults go in files, because environment variables would override a settings file that the user mounts.
cat >etc/tidegate/edge.toml <<END
listen = "0.0.0.0:1883"
data_dir = "/var/lib/tidegate/edge"
metrics_listen = "0.0.0.0:9101"
END
cat >etc/tidegate/bridge.toml <<END
cluster_file = "/var/lib/tidegate/bridge/cluster.json"
metrics_listen = "0.0.0.0:9102"
END
cat >etc/tidegate/core.toml <<END
listen = "0.0.0.0:9092"
data_dir = "/var/lib/tidegate/core"
cluster_file = "/var/lib/tidegate/core-tls/cluster.json"
metrics_listen = "0.0.0.0:9103"
END
cat >etc/tidegate/sink.toml <<END
metrics_listen = "0.0.0.0:9104"
END
cp etc/tidegate/sink.toml etc/tidegate/alarms.toml
