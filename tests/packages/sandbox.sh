# shellcheck shell=bash
# In a clean Debian that systemd has booted: a member from before the sandbox keeps working in it, wherever its files are.
# shellcheck source=/dev/null
. /test/service.sh
trap 'echo "failed: $BASH_COMMAND"; journalctl --unit dipper --lines 15 --no-pager' ERR

DROP_INS=/run/systemd/system/dipper.service.d
useradd --create-home --key HOME_MODE=755 saver
DATA=/etc/dipper/data WAL=/wal ARCHIVE=/var/tmp/archive BACKUPS=~saver/backups LOGS=/usr/local/var/log

property() { systemctl show --property "$1" --value dipper; }

has_backup() { compgen -G "$1/dipper-*.db" >/dev/null; }
has_archived() { dipperctl snapshot list --from $ARCHIVE 2>/dev/null | grep -w "$1" >/dev/null; }

install_package /test/old.deb
systemctl stop dipper
install -d -m 700 -o dipper -g dipper $DATA $WAL $ARCHIVE "$BACKUPS" $LOGS /var/backups/dipper
cat >>/etc/default/dipper <<END
ETCD_DATA_DIR=$DATA
ETCD_WAL_DIR=$WAL
ETCD_BACKUP_TO=$ARCHIVE
ETCD_BACKUP_DIR=$BACKUPS
ETCD_BACKUP_INTERVAL=10s
ETCD_LOG_OUTPUTS=stderr,$LOGS/dipper.log
ETCD_AUDIT_LOG=/var/log/dipper/audit.log
ETCD_LISTEN_METRICS_URLS=http://localhost:81
END
mkdir $DROP_INS
printf '[Service]\nAmbientCapabilities=CAP_NET_BIND_SERVICE\n' >$DROP_INS/port.conf
systemctl daemon-reload
systemctl start dipper
dipperctl put before upgrade >/dev/null
cp /etc/default/dipper /tmp/settings

# The manual's check before an upgrade accepts these settings, and refuses a broken line.
# The check lacks the capability that the drop-in grants for port 81. The test system has no sudo.
as_service='setpriv --reuid dipper --regid dipper --init-groups'
sed -n '/^## Upgrade/,/^## /s/^ *\$ //p' /test/upgrade.md |
    sed "s|dipper_[0-9.]*_amd64.deb|/test/this.deb|; s/^sudo -u dipper/$as_service/" >/tmp/check.sh
bash -e /tmp/check.sh >/dev/null
echo 'ETCD_QUOTA_BACKEND_BYTES=many' >>/etc/default/dipper
if bash -e /tmp/check.sh >/dev/null 2>/tmp/refusal; then false; fi
grep -qi 'quota.backend.bytes' /tmp/refusal
cp /tmp/settings /etc/default/dipper

# dpkg fails if it has a question about the settings.
install_package /test/this.deb </dev/null
cmp /etc/default/dipper /tmp/settings
[ "$(systemctl is-active dipper) $(systemctl is-enabled dipper)" = "active enabled" ]
grep -q '^NoNewPrivs:.1' "/proc/$(property MainPID)/status"
holds before upgrade
rm -f "$BACKUPS"/*.db
dipperctl put after upgrade >/dev/null
eventually has_backup "$BACKUPS"
eventually has_archived 3
eventually grep -q '"after"' /var/log/dipper/audit.log
[ "$(grep -c 'ready to serve client requests' $LOGS/dipper.log)" = 2 ]
dipperctl snapshot save /tmp/snapshot.db >/dev/null

# The nightly verification finds both kinds of backups, and the member reports its results.
[ "$(systemctl is-enabled dipper-verify.timer)" = disabled ]
systemctl enable --now dipper-verify.timer 2>/dev/null
systemctl start dipper-verify.service
has_verified() { { dipperctl doctor || true; } | grep "The verification of the $1 passed" >/dev/null; }
eventually has_verified archive
eventually has_verified 'scheduled backups'

# The drain takes longer than the unit's TimeoutStopSec.
echo ETCD_DRAIN_DELAY=22s >>/etc/default/dipper
systemctl restart dipper
began=$SECONDS
systemctl stop dipper
[ $((SECONDS - began)) -ge 22 ]
[ "$(property Result) $(property ExecMainStatus)" = "success 0" ]

# The manual's stricter settings, with the directories that it recommends.
sed -n '/^\[Service\]/,/^ReadWritePaths=/p' /test/secure.md >$DROP_INS/strict.conf
cp /usr/share/dipper/dipper.default /etc/default/dipper
printf '%s\n' ETCD_BACKUP_DIR=/var/backups/dipper ETCD_BACKUP_INTERVAL=10s ETCD_AUDIT_LOG=/var/log/dipper/audit.log >>/etc/default/dipper
systemctl daemon-reload
[ "$(property ProtectSystem)" = strict ]
systemctl start dipper
dipperctl put strict yes >/dev/null
eventually has_backup /var/backups/dipper
eventually grep -q '"strict"' /var/log/dipper/audit.log

dpkg --purge dipper >/dev/null
[ ! -e /etc/default/dipper ]
[ ! -e /var/cache/dipper-verify ]
[ ! -L /etc/systemd/system/timers.target.wants/dipper-verify.timer ]
