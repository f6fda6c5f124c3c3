# The functions with which the Dockerfile's steps copy parts of Debian to /image.

# Copies the shared libraries that the given programs and the modules in /image need.
copy_libraries() {
  libraries=$(find /image -name '*.so' -exec ldd "$@" {} + | grep -oE '\s/(usr/)?lib\S+' | sort -u)
  cp -Lu --parents $libraries /image
  copy_package_records $(for library in $libraries; do echo "*$library"; done | xargs dpkg-query --search |
    grep -v '^diversion by ' | cut -d: -f1 | sort -u)
}

# Copies licences and package versions to where vulnerability scanners look in an image without a package manager.
copy_package_records() {
  mkdir -p /image/var/lib/dpkg/status.d
  for package; do
    dpkg-query --status "$package" >"/image/var/lib/dpkg/status.d/$package"
    cp -L --parents "/usr/share/doc/$package/copyright" /image
  done
}

# The arguments are the name and the home folder of the user 1883.
make_system_files() {
  cp -Lu --parents /etc/os-release /image
  cp -au --parents /usr/share/common-licenses /image
  install -d -m 1777 /image/tmp
  install -d -o 1883 -g 1883 "/image$2"
  echo "$1:x:1883:1883::$2:/nonexistent" >/image/etc/passwd
  echo "$1:x:1883:" >/image/etc/group
  echo 'hosts: files dns' >/image/etc/nsswitch.conf
}
