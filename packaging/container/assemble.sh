#!/bin/sh
# A step of the Dockerfile. It installs the extras named in $1, and copies everything they need at run time to /image.
set -eu

python3 -m venv --without-pip /opt/tidegate
pip --python /opt/tidegate/bin/python install --no-cache-dir --no-compile --only-binary :all: "$(echo /wheel/*.whl)[$1]"
python=$(basename "$(readlink -f /usr/bin/python3)")
packages=/opt/tidegate/lib/$python/site-packages

# Tidegate reads this to suggest another image, and not pip, for a missing extra.
echo container >"$(echo "$packages"/tidegate-*.dist-info)/INSTALLER"

# Remove zstandard's PyPy backend and the debugging symbols, which saves 25 MB.
rm -f "$packages"/zstandard/_cffi*.so
strip --preserve-dates "$packages"/zstandard/*.so "$packages"/cryptography/hazmat/bindings/*.so
# Precompile bytecode: the container can't write it, and starts three times slower without it. pygments is barely used.
unused=pygments/lexers
# An edge's image also saves the bytecode of the other components, and of the libraries that draw in a terminal.
[ "$1" != edge ] || unused='pygments|rich|markdown_it|tidegate_(alarms|bridge|core|devtools|sinks|tui)'
python3 -m compileall -q -j 0 -x "/site-packages/($unused)/" "$packages"

mkdir -p /image
cp -au --parents /opt/tidegate /usr/bin/python3 "/usr/bin/$python" "/usr/lib/$python" /etc/ssl/certs/ca-certificates.crt /image
(cd "/image/usr/lib/$python" && rm -rf distutils lib2to3 pydoc_data test sitecustomize.py lib-dynload/_dbm.* lib-dynload/nis.* lib-dynload/_test*)
libraries=$(find /image/usr /image/opt -name '*.so' -exec ldd "/usr/bin/$python" {} + | grep -oE '\s/(usr/)?lib\S+' | sort -u)
cp -Lu --parents $libraries /etc/os-release /image

# Copy licences and package versions to where vulnerability scanners look in an image without a package manager.
mkdir -p /image/var/lib/dpkg/status.d
owners=$(for library in $libraries; do echo "*$library"; done | xargs dpkg-query --search | cut -d: -f1 | sort -u)
for package in $owners "$python-minimal" "lib$python-stdlib" ca-certificates; do
  dpkg-query --status "$package" >"/image/var/lib/dpkg/status.d/$package"
  cp -L --parents "/usr/share/doc/$package/copyright" /image
done
cp -au --parents /usr/share/common-licenses /image

cd /image
install -d -m 1777 tmp
install -d -o 1883 -g 1883 var/lib/tidegate etc/tidegate
echo 'tidegate:x:1883:1883::/var/lib/tidegate:/nonexistent' >etc/passwd
echo 'tidegate:x:1883:' >etc/group
echo 'hosts: files dns' >etc/nsswitch.conf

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
