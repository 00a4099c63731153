# shellcheck shell=bash
# In a clean Debian: dipper coexists with etcd's package, and dipper-etcd takes etcd's names only in its absence.
# shellcheck source=/dev/null
. /test/service.sh

# A stand-in for Debian's package, because the test has no network.
mkdir -p /tmp/etcd/DEBIAN /tmp/etcd/usr/bin
printf '#!/bin/sh\necho the real etcd\n' >/tmp/etcd/usr/bin/etcd
chmod +x /tmp/etcd/usr/bin/etcd
printf '%s\n' "Package: etcd-server" "Version: 3.4" "Architecture: all" "Maintainer: test <test@localhost>" \
    "Description: stand-in" >/tmp/etcd/DEBIAN/control
dpkg-deb --build /tmp/etcd /tmp/etcd.deb >/dev/null

install_package /tmp/etcd.deb /test/this.deb
[ "$(etcd)" = "the real etcd" ]
if dpkg --install /test/as-etcd.deb >/tmp/dpkg.log 2>&1; then
    echo "dipper-etcd was installed beside etcd-server"
    exit 1
fi
grep -q "conflicts with etcd-server" /tmp/dpkg.log
[ "$(etcd)" = "the real etcd" ]

dpkg --remove etcd-server >/dev/null
files >/tmp/before
install_package /test/as-etcd.deb
[[ $(etcd --version) == "etcd Version: 3."* ]]
[[ $(etcdutl version) == "etcdutl version: 3."* ]]
etcd --data-dir /tmp/data >>/tmp/dipper.log 2>&1 &
serves
etcdctl put called etcd >/dev/null
holds called etcd
kill $!
wait $!

dpkg --purge dipper-etcd >/dev/null
files | diff /tmp/before -
