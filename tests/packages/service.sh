# Runs the service where no systemd does, as the unit says.
set -euo pipefail

unit() { # unit KEY: its value in the unit
    sed -n "s/^$1=//p" /usr/lib/systemd/system/dipper.service
}

start() { # leaves the process id in $member
    (
        set -a
        . "$(unit EnvironmentFile)"
        set +a
        exec setpriv --reuid "$(unit User)" --regid "$(unit User)" --init-groups $(unit ExecStart)
    ) >>/tmp/dipper.log 2>&1 &
    member=$!
}

serves() {
    local end=$((SECONDS + 60))
    while [ "$SECONDS" -lt "$end" ]; do
        dipperctl --command-timeout 1s endpoint health >/dev/null 2>&1 && return
        sleep 0.1
    done
    echo "no member serves after 60 s"
    tail -n 5 /tmp/dipper.log
    return 1
}

eventually() { # eventually COMMAND...
    local end=$((SECONDS + 60))
    until "$@"; do
        [ $SECONDS -lt $end ] || return 1
        sleep 0.2
    done
}

http_get() { # http_get PORT PATH: prints the response of a server on loopback. The test system has no curl.
    { printf 'GET %s HTTP/1.0\r\n\r\n' "$2" >&3 && cat <&3; } 3<>"/dev/tcp/127.0.0.1/$1"
}

holds() { # holds KEY VALUE
    local value
    value=$(dipperctl get "$1" --print-value-only)
    [ "$value" = "$2" ] || { echo "$1 is '$value', not '$2'"; return 1; }
}

# Everything but what dpkg, apt and adduser keep for themselves, and the test's own.
files() {
    find / -xdev \( -path /proc -o -path /sys -o -path /dev -o -path /run -o -path /tmp -o -path /test -o -path /var/log \
        -o -path /var/cache -o -path /var/lib/dpkg -o -path /var/lib/apt -o -path '/etc/*-' \) -prune -o -print | sort
}

# What a purge must leave: the data, and nothing else.
only_data_is_left() { # only_data_is_left FILES_BEFORE
    local left
    left=$(files | comm -13 "$1" - | grep -v '^/var/lib/dipper\(/\|$\)' || true)
    [ -z "$left" ] || { echo "left behind: $left"; return 1; }
    [ -e /var/lib/dipper/FORMAT ] || { echo "the data is gone"; return 1; }
}

install_package() { # install_package [OPTION] FILE
    DEBIAN_FRONTEND=noninteractive apt-get install -qq -y "$@" >/tmp/apt.log 2>&1 || { cat /tmp/apt.log; return 1; }
}
