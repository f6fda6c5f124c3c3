#!/bin/sh
# A step of the Dockerfile. It fills /image with Python and with the libraries of the extras that the arguments name.
set -eu
. /steps/copy-debian.sh

if [ ! -e /opt/tidegate ]; then
  python3 -m venv --without-pip /opt/tidegate
  mkdir -p /image/opt
  mv /opt/tidegate /image/opt
  ln -s /image/opt/tidegate /opt
fi
python3 /steps/requirements.py /steps/pyproject.toml "$@" >/steps/requirements.txt
pip --python /opt/tidegate/bin/python install --no-cache-dir --no-compile --only-binary :all: -r /steps/requirements.txt
python=$(basename "$(readlink -f /usr/bin/python3)")
packages=/opt/tidegate/lib/$python/site-packages

# Remove zstandard's PyPy backend and the debugging symbols, which saves 25 MB.
rm -f "$packages"/zstandard/_cffi*.so
strip --preserve-dates "$packages"/zstandard/*.so "$packages"/cryptography/hazmat/bindings/*.so
rm -rf "$packages"/pyarrow/include "$packages"/pyarrow/tests
# Precompile bytecode: the container can't write it, and starts three times slower without it. These are barely used.
unused='pygments/lexers|pydantic/v1|cffi|pycparser'
# An edge's image also saves the bytecode of the libraries that draw in a terminal.
[ "$*" != edge ] || unused="$unused|pygments|rich|markdown_it"
python3 -m compileall -q -j 0 -x "/site-packages/($unused)/" "$packages"

cp -au --parents /usr/bin/python3 "/usr/bin/$python" "/usr/lib/$python" /etc/ssl/certs/ca-certificates.crt /image
(cd "/image/usr/lib/$python" && rm -rf distutils lib2to3 pydoc_data test sitecustomize.py lib-dynload/_dbm.* lib-dynload/nis.* lib-dynload/_test*)
if [ "$*" = edge ]; then
  # An edge does not import these modules, so their source is enough.
  rare='(unittest|xml|xmlrpc|multiprocessing|wsgiref)/.*|encodings/.*/(cp|mac|iso).*'
  rare="$rare|__pycache__/(_pydecimal|_pyio|doctest|imaplib|mailbox|optparse|pdb|pickletools|pydoc|turtle)\..*"
  find /image/usr/lib -name '*.pyc' -regextype posix-extended -regex "/image/usr/lib/$python/($rare)" -delete
fi
copy_libraries "/usr/bin/$python"
copy_package_records "$python-minimal" "lib$python-stdlib" ca-certificates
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
