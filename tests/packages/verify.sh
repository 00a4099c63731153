# shellcheck shell=bash
# In a clean Debian that systemd has booted: the timer verifies the archive, and the member exports each result as a metric.
# shellcheck source=/dev/null
. /test/service.sh
set -E
trap 'echo "failed: $BASH_COMMAND"; journalctl --unit dipper-verify --lines 15 --no-pager' ERR

ARCHIVE=/var/backups/archive

result() { systemctl show --property Result --value dipper-verify.service; }
has_archived() { dipperctl snapshot list --from $ARCHIVE -w table 2>/dev/null | grep " $1 " >/dev/null; }
has_logged() { journalctl --unit dipper-verify | grep "$1" >/dev/null; }
exports() { http_get 2379 /metrics | grep "^dipper_backup_verification_$1" >/dev/null; }

install_package /test/this.deb
systemctl start dipper

# A timer that has nothing to verify must not pass.
if systemctl start dipper-verify.service 2>/dev/null; then false; fi
eventually has_logged 'from or --backup-dir is required'

install -d -m 700 -o dipper -g dipper $ARCHIVE
echo ETCD_BACKUP_TO=$ARCHIVE >>/etc/default/dipper
systemctl restart dipper
eventually has_archived '1 to 1'
dipperctl put archived yes >/dev/null
eventually has_archived '1 to 2'
if exports failed; then false; fi

systemctl enable --now dipper-verify.timer 2>/dev/null
[[ $(systemctl show --property NextElapseUSecRealtime --value dipper-verify.timer) == *\ 0[23]:??:??\ * ]]

# The timer itself starts the service, now instead of at night.
mkdir /run/systemd/system/dipper-verify.timer.d
printf '[Timer]\nOnActiveSec=1\nRandomizedDelaySec=0\nAccuracySec=1\n' >/run/systemd/system/dipper-verify.timer.d/now.conf
systemctl daemon-reload
systemctl restart dipper-verify.timer
eventually exports 'failed{of="archive"} 0'
exports 'age_seconds{of="archive"}'
[ "$(result)" = success ]
# The scratch space held plaintext.
[ -z "$(ls -A /var/cache/dipper-verify)" ]

# A damaged snapshot fails the unit and raises the metric.
snapshot=$(echo $ARCHIVE/*/snapshots/*.db)
cp "$snapshot" /tmp/intact
printf damage | dd of="$snapshot" bs=1 seek=100 conv=notrunc status=none
if systemctl start dipper-verify.service 2>/dev/null; then false; fi
eventually has_logged 'checksum mismatch'
eventually exports 'failed{of="archive"} 1'

# The second file adds flags.
cat /tmp/intact >"$snapshot"
echo 'VERIFY_FLAGS=--latest --write-out json' >/etc/default/dipper-verify
systemctl start dipper-verify.service
eventually exports 'failed{of="archive"} 0'
eventually has_logged '"problems":\[\]'
