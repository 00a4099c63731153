# In a clean Debian that systemd has booted: the package restarts and stops the service, but does not start it.
. /test/service.sh

process() {
    systemctl show --property MainPID --value dipper
}

files >/tmp/before
install_package /test/this.deb
systemd-analyze --man=no verify /usr/lib/systemd/system/dipper*
# Fails above an exposure of 3.0. Without its sandbox, the unit has 9.2.
systemd-analyze security --threshold=30 dipper.service | tail -n 1

# Neither the installation, an upgrade nor a reboot founds a cluster from the default settings.
install_package --reinstall /test/this.deb
[ "$(systemctl is-active dipper) $(systemctl is-enabled dipper)" = "inactive disabled" ]
[ -z "$(ls -A /var/lib/dipper)" ]

runuser -u dipper -- dipper --check --env-file /etc/default/dipper >/dev/null
systemctl enable --now dipper 2>/dev/null
# The member has said that it is ready: no waiting.
dipperctl put survives kill >/dev/null

first=$(process)
kill -KILL "$first"
serves
holds survives kill

second=$(process)
install_package /test/next.deb
holds survives kill
[ "$(process)" != "$second" ] || { echo "the upgrade did not restart the member"; exit 1; }

# A service that the administrator has stopped or disabled stays so.
systemctl stop dipper
install_package --reinstall /test/next.deb
! systemctl is-active dipper >/dev/null || { echo "the upgrade started a stopped service"; exit 1; }
systemctl disable --now dipper 2>/dev/null
install_package --reinstall /test/next.deb
! systemctl is-active dipper >/dev/null || { echo "the upgrade started a disabled service"; exit 1; }
! systemctl is-enabled dipper >/dev/null || { echo "the upgrade enabled a disabled service"; exit 1; }
systemctl enable --now dipper 2>/dev/null
holds survives kill

. /test/restarts.sh
holds survives kill

# The guard passes its own test of closing a socket inside its sandbox, and reaches the member.
echo ETCDCTL_ENDPOINTS=127.0.0.1:2379 >/etc/default/dipper-guard
systemctl enable --now dipper-guard 2>/dev/null
timeout 60 sh -c 'until journalctl -u dipper-guard | grep -q "the guard is active"; do sleep 0.2; done'
rm /etc/default/dipper-guard
guard=$(systemctl show --property MainPID --value dipper-guard)

# The service of follow is installed but not enabled, and fills a standby from inside its sandbox.
[ "$(systemctl is-enabled dipper-follow) $(stat -c %a /etc/default/dipper-follow)" = "disabled 600" ]
standby=http://127.0.0.1:12379
systemd-run --quiet --unit standby dipper --data-dir /tmp/standby --listen-client-urls $standby --advertise-client-urls $standby \
    --listen-peer-urls http://127.0.0.1:12380 --initial-advertise-peer-urls http://127.0.0.1:12380
printf '%s\n' ETCDCTL_ENDPOINTS=127.0.0.1:2379 ETCDCTL_DESTINATION=$standby >>/etc/default/dipper-follow
systemctl enable --now dipper-follow 2>/dev/null
timeout 60 sh -c "until dipperctl --endpoints $standby get survives 2>/dev/null | grep -qx kill; do sleep 0.2; done"
follow=$(systemctl show --property MainPID --value dipper-follow)

last=$(process)
[ -e "/proc/$last" ]
apt-get remove -qq -y dipper >/dev/null
[ ! -e "/proc/$last" ] || { echo "the member outlives its package"; exit 1; }
[ ! -e "/proc/$guard" ] || { echo "the guard outlives its package"; exit 1; }
[ ! -e "/proc/$follow" ] || { echo "follow outlives its package"; exit 1; }
systemctl stop standby
dpkg --purge dipper >/tmp/purge.log
grep -q "the data in /var/lib/dipper is kept" /tmp/purge.log
only_data_is_left /tmp/before
