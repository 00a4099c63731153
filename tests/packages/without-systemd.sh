# In a clean Debian without systemd: install, crash, upgrade, remove, purge.
. /test/service.sh

files >/tmp/before
install_package /test/this.deb
start
serves
dipperctl put survives kill >/dev/null
kill -KILL "$member"
{ wait "$member" || true; } 2>/dev/null
start
serves
holds survives kill

# Nobody restarts the member here: it goes on while its files are replaced, and the next start runs the new ones.
install_package /test/next.deb
holds survives kill
kill "$member"
wait "$member"
start
serves
holds survives kill
kill "$member"
wait "$member"

echo "# changed" >>/etc/default/dipper
apt-get remove -qq -y dipper >/dev/null
[ ! -e /usr/bin/dipper ]
grep -q changed /etc/default/dipper
dpkg --purge dipper >/tmp/purge.log
grep -q "the data in /var/lib/dipper is kept" /tmp/purge.log
only_data_is_left /tmp/before
