#!/bin/sh
# A step of the Dockerfile. It fills /image with Debian's PostgreSQL, a shell and a few tools for files.
set -eu
. /steps/copy-debian.sh

apt-get update
major=$(apt-cache depends postgresql | sed -n 's/^ *Depends: postgresql-\([0-9]*\)$/\1/p')
unpacked="postgresql-$major postgresql-client-$major"
# The two packages are only unpacked. Installing them would add Perl, and LLVM for the optional JIT compiler.
DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends tzdata \
  $(apt-cache depends $unpacked | sed -n '/libllvm/d; s/^ *Depends: \(lib.*\)/\1/p')
cd /tmp
apt-get download $unpacked
mkdir -p /image/var/lib/dpkg/status.d /image/bin /image/usr/bin
for package in $unpacked; do
  dpkg-deb --extract "$package"_*.deb /image
  dpkg-deb --field "$package"_*.deb >"/image/var/lib/dpkg/status.d/$package"
done
cd /image
rm -rf usr/share/locale usr/share/postgresql/*/man usr/lib/postgresql/*/lib/bitcode usr/lib/postgresql/*/lib/llvmjit*
ln -sr usr/lib/postgresql/*/bin/* usr/bin

for tool in sh cat ls tar mkdir mv rm chmod sync flock locale; do
  cp -L "$(command -v $tool)" usr/bin
done
ln -s ../usr/bin/sh bin/sh
cp -a --parents /usr/share/zoneinfo /usr/lib/locale /image
# psql needs the terminal descriptions to edit a line.
cp -aL "$(dpkg-query --listfiles ncurses-base | grep -m1 '/terminfo/x$')/../." usr/share/terminfo
copy_libraries /image/usr/bin/*
copy_package_records dash coreutils tar util-linux libc-bin tzdata ncurses-base
make_system_files postgres /var/lib/postgresql
install -d -o 1883 -g 1883 var/run/postgresql
install -D -m 644 -t opt /steps/start-postgres.sh
