# What systemd makes of a member that cannot start yet, that takes long, and that was removed; for with-systemd.sh.

property() {
    systemctl show --property "$1" --value dipper
}

# One that needs a port which others have: it comes when they go, however many starts that takes.
restarts_until_it_can() {
    systemctl stop dipper
    perl -MIO::Socket::INET -e '
        my $port = IO::Socket::INET->new(Listen => 1, LocalAddr => "127.0.0.1:2379", ReuseAddr => 1) or die $@;
        sleep 60' &
    local other=$!
    sleep 0.5
    systemctl start --no-block dipper
    local end=$((SECONDS + 40))
    # Five within ten seconds are what systemd allows by default.
    while [ "$(property NRestarts)" -lt 7 ]; do
        [ "$SECONDS" -lt "$end" ] || { echo "systemd has given up: $(property Result)"; return 1; }
        sleep 0.2
    done
    kill "$other"
    { wait "$other" || true; } 2>/dev/null
    serves
}

# Hands on what comes to port 12382 to port 12381, at a megabyte a second.
slow_way() {
    exec perl -MIO::Socket::INET -e '
        $SIG{CHLD} = "IGNORE";
        my $port = IO::Socket::INET->new(Listen => 16, LocalAddr => "127.0.0.1:12382", ReuseAddr => 1) or die $@;
        while (my $from = $port->accept) {
            next if fork;
            my $to = IO::Socket::INET->new("127.0.0.1:12381") or exit;
            my $pause = fork ? 0.016 : 0;
            ($from, $to) = ($to, $from) unless $pause;
            while (sysread $from, my $bytes, 16384) {
                syswrite $to, $bytes or last;
                select undef, undef, undef, $pause;
            }
            shutdown $_, 2 for $from, $to;
            exit;
        }'
}

# The service becomes a member of another cluster. It may take 4 s to start, and needs more for the state.
joins_slowly() {
    export ETCDCTL_ENDPOINTS=127.0.0.1:12379
    dipper --name first --data-dir /tmp/first --listen-client-urls http://127.0.0.1:12379 \
        --advertise-client-urls http://127.0.0.1:12379 --listen-peer-urls http://127.0.0.1:12380 \
        --initial-advertise-peer-urls http://127.0.0.1:12380 --initial-cluster first=http://127.0.0.1:12380 2>/tmp/first.log &
    first_member=$!
    serves
    local key began
    for key in $(seq 10); do
        head -c 1000000 /dev/urandom | dipperctl put "large$key" >/dev/null
    done
    slow_way &
    dipperctl member add second --learner --peer-urls http://127.0.0.1:12382 >/dev/null
    cat >/tmp/second <<'END'
ETCD_NAME=second
ETCD_DATA_DIR=/var/lib/dipper/second
ETCD_LISTEN_CLIENT_URLS=http://127.0.0.1:12389
ETCD_ADVERTISE_CLIENT_URLS=http://127.0.0.1:12389
ETCD_LISTEN_PEER_URLS=http://127.0.0.1:12381
ETCD_INITIAL_ADVERTISE_PEER_URLS=http://127.0.0.1:12382
ETCD_INITIAL_CLUSTER=first=http://127.0.0.1:12380,second=http://127.0.0.1:12382
ETCD_INITIAL_CLUSTER_STATE=existing
END
    mkdir -p /run/systemd/system/dipper.service.d
    printf '[Service]\nEnvironmentFile=\nEnvironmentFile=/tmp/second\nTimeoutStartSec=4\n' \
        >/run/systemd/system/dipper.service.d/second.conf
    systemctl daemon-reload
    systemctl stop dipper
    began=$SECONDS
    systemctl start dipper
    [ $((SECONDS - began)) -gt 4 ] || { echo "too fast to prove anything"; return 1; }
    [ "$(property NRestarts)" = 0 ]
}

# One that finds out at its start that it was removed is not started again, and has not failed.
stays_away() {
    systemctl stop dipper
    dipperctl member remove "$(dipperctl member list | sed -n 's/, started, second,.*//p')" >/dev/null
    systemctl start dipper
    local end=$((SECONDS + 30))
    while [ "$(property ActiveState)" != inactive ]; do
        [ "$SECONDS" -lt "$end" ] || { echo "it is $(property ActiveState)"; return 1; }
        sleep 0.2
    done
    # More than RestartSec.
    sleep 3
    [ "$(property ActiveState) $(property Result) $(property NRestarts)" = "inactive success 0" ] ||
        { systemctl status dipper; return 1; }
}

restarts_until_it_can
joins_slowly
stays_away
kill "$first_member"
unset ETCDCTL_ENDPOINTS
rm -r /run/systemd/system/dipper.service.d
systemctl daemon-reload
systemctl start dipper
