# shellcheck shell=bash
# standby.sh before_reboot|after_reboot, in a clean Debian that systemd has booted: dipper-follow.service keeps the packaged
# member up to date with a source, across restarts of each process and of the host, and never writes to it once it is open.
# shellcheck source=/dev/null
. /test/service.sh
set -E
trap 'echo "failed: $BASH_COMMAND"; journalctl --unit dipper-follow --lines 15 --no-pager' ERR

SOURCE=http://127.0.0.1:12379 STANDBY=http://127.0.0.1:2379 METRICS_PORT=2383
# systemd must pass these characters on from the settings.
PASSWORD="a b\$c%d#e"

on_source() { dipperctl --endpoints $SOURCE --user "root:$PASSWORD" "$@"; }
on_standby() { dipperctl --endpoints $STANDBY --user "root:$PASSWORD" "$@"; }
follow_pid() { systemctl show --property MainPID --value dipper-follow; }
has_exited() { [ "$(follow_pid)" = 0 ]; }
is_healthy() { http_get $METRICS_PORT /health 2>/dev/null | grep '^HTTP/1.. 200' >/dev/null; }
has_key() { [ "$(on_standby get "$1" --print-value-only 2>/dev/null)" = written ]; }
has_logged() { journalctl --boot --unit dipper-follow | grep "$1" >/dev/null; }

write_and_await() { # write_and_await KEY
    on_source put "$1" written >/dev/null
    eventually has_key "$1"
}

start_source() {
    cat >/etc/systemd/system/source.service <<END
[Service]
Type=notify
ExecStart=/usr/bin/dipper --data-dir /srv/source --listen-client-urls $SOURCE --advertise-client-urls $SOURCE \
    --listen-peer-urls http://127.0.0.1:12380 --initial-advertise-peer-urls http://127.0.0.1:12380
END
    systemctl daemon-reload
    systemctl start source
    dipperctl --endpoints $SOURCE user add "root:$PASSWORD" >/dev/null
    dipperctl --endpoints $SOURCE user grant-role root root >/dev/null
    dipperctl --endpoints $SOURCE auth enable >/dev/null
}

before_reboot() {
    install_package /test/this.deb
    start_source
    on_source put filled written >/dev/null
    systemctl enable --now dipper 2>/dev/null
    cat >>/etc/default/dipper-follow <<END
ETCDCTL_ENDPOINTS=$SOURCE
ETCDCTL_USER=root
ETCDCTL_PASSWORD=$PASSWORD
ETCDCTL_DESTINATION=$STANDBY
ETCDCTL_DEST_USER=root
ETCDCTL_DEST_PASSWORD=$PASSWORD
END
    systemctl enable --now dipper-follow 2>/dev/null
    eventually has_key filled
    write_and_await followed
    eventually is_healthy
    http_get $METRICS_PORT /metrics | grep '^dipper_follow_lag_seconds ' >/dev/null
    # The snapshot of the source holds plaintext.
    [ -z "$(ls -A /var/cache/dipper-follow)" ]

    systemctl stop dipper-follow
    [ "$(systemctl show --property Result --value dipper-follow)" = success ]
    on_source put while-stopped written >/dev/null
    systemctl start dipper-follow
    eventually has_key while-stopped

    kill -KILL "$(follow_pid)"
    write_and_await after-kill

    local pid
    pid=$(follow_pid)
    systemctl restart dipper source
    write_and_await after-restart-of-members
    [ "$(follow_pid)" = "$pid" ]

    install_package /test/next.deb
    [ "$(follow_pid)" != "$pid" ]
    write_and_await after-upgrade
}

after_reboot() {
    # The source is not enabled, so follow has to wait for it.
    eventually has_logged 'retrying'
    systemctl start source
    write_and_await after-reboot
    eventually is_healthy
    diff <(on_source get --prefix '') <(on_standby get --prefix '')

    # After a failover, a service that is still enabled must leave the open cluster alone, even if the source returns.
    systemctl stop source
    dipperctl follow --end --dest-user root --dest-password "$PASSWORD" $STANDBY >/dev/null
    on_standby put after-failover written >/dev/null
    systemctl start source
    on_source put too-late written >/dev/null
    systemctl restart dipper-follow
    eventually has_exited
    has_key after-failover
    if has_key too-late; then false; fi
}

"$1"
