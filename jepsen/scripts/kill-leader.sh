#!/usr/bin/env bash
# Kills the leader of a Dipper or etcd cluster, and prints how long the election of a new one took.
#
#   kill-leader.sh --endpoints A,B,C --pids P,Q,R [--signal KILL] [--times 1] [--every 10]
#   kill-leader.sh --endpoints A,B,C --command 'ssh "$LEADER_HOST" sudo systemctl kill -s KILL dipper'
#
# --pids lists a process ID or a PID file for each endpoint, in the same order. Files are read before each kill, so use
# them if members are restarted, which this script does not do. --command gets LEADER_ENDPOINT and LEADER_HOST.
# After --signal STOP, the script resumes the member only if it is interrupted or sees no election.
# A bare number is always a process ID, even if a file has that name.
# The script runs $ETCDCTL, dipperctl or etcdctl, which take TLS settings and credentials from ETCDCTL_* variables.
#
# Example: three members on loopback
#   kill-leader.sh --endpoints 127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379 --pids 4001,4002,4003
set -euo pipefail
usage() { sed -n '2,/^set /{/^set /d;s/^# \{0,1\}//;p}' "$0"; }
fail() { echo "kill-leader.sh: $*" >&2; exit 1; }

endpoints="" pids="" command="" signal=KILL times=1 every=10
while [ $# -gt 0 ]; do
    case $1 in
        --help) usage; exit 0 ;;
        --endpoints) endpoints=$2; shift 2 ;;
        --pids) pids=$2; shift 2 ;;
        --command) command=$2; shift 2 ;;
        --signal) signal=$2; shift 2 ;;
        --times) times=$2; shift 2 ;;
        --every) every=$2; shift 2 ;;
        *) fail "unknown: $1 (try --help)" ;;
    esac
done
[ -n "$endpoints" ] && [ -n "$pids$command" ] || { usage >&2; exit 1; }
IFS=, read -r -a endpoint <<<"$endpoints"
IFS=, read -r -a pid <<<"$pids"
[ -n "$command" ] || [ ${#endpoint[@]} = ${#pid[@]} ] || fail "--pids needs one entry for each of --endpoints"
[ "$times" -ge 1 ] && [ "$times" -le 1000 ] || fail "--times must be between 1 and 1000"
ctl=${ETCDCTL:-$(command -v dipperctl || command -v etcdctl)} || fail "neither dipperctl nor etcdctl is installed"
# etcdctl rejects a flag whose variable is set too.
unset ETCDCTL_ENDPOINTS ETCDCTL_WRITE_OUT
export ETCDCTL_API=3 ETCDCTL_DIAL_TIMEOUT=${ETCDCTL_DIAL_TIMEOUT:-1s} ETCDCTL_COMMAND_TIMEOUT=${ETCDCTL_COMMAND_TIMEOUT:-1s}

# Waits for a leader in a term after $term, and sets `who` to its index and `term` to its term.
await_leader() {
    local status deadline=$((SECONDS + 30))
    field() { sed -n "s/.*\"$1\":\([0-9]*\).*/\1/p" <<<"$status"; }
    while [ $SECONDS -lt $deadline ]; do
        who=$(((who + 1) % ${#endpoint[@]}))
        if status=$("$ctl" --endpoints "${endpoint[who]}" -w json endpoint status 2>&1) &&
            [ "$(field leader)" = "$(field member_id)" ] && [ "$(field raftTerm)" -gt "$term" ]; then
            term=$(field raftTerm)
            return
        fi
        sleep 0.02
    done
    fail "$1 after 30 s. The last response, from ${endpoint[who]}: $status"
}

# Fails unless $1 is the ID of one process that is neither this script nor one of its callers.
check_target() {
    local target caller=$$
    status_of() { awk -v field="$2:" '$1 == field { print $2 }' "/proc/$1/status" 2>/dev/null; }
    # `kill` takes 0 and negative numbers for whole groups of processes.
    [[ $1 =~ ^[1-9][0-9]*$ ]] || fail "'$1' is no process ID"
    target=$(status_of "$1" Tgid) || fail "process $1 does not exist"
    while [ "${caller:-0}" != 0 ]; do
        [ "$caller" != "$target" ] || fail "process $1 is this script or one of its callers"
        caller=$(status_of "$caller" PPid) || break
    done
}

stopped=()
resume() { for p in "${stopped[@]}"; do kill -CONT "$p" 2>/dev/null || true; done; }
# A second signal must not interrupt the cleanup.
signals=(HUP INT QUIT PIPE TERM)
trap 'trap "" "${signals[@]}"; exit 130' "${signals[@]}"
trap 'trap "" "${signals[@]}"; resume; jobs -p | xargs -r kill 2>/dev/null || true' EXIT

for round in $(seq "$times"); do
    who=-1 term=0
    await_leader "no leader"
    began=$(date +%s%N)
    if [ -n "$command" ]; then
        host=${endpoint[who]#*://}
        host=${host%:*}
        LEADER_ENDPOINT=${endpoint[who]} LEADER_HOST=${host//[][]/} sh -c "$command" || fail "--command failed"
        echo "ran the command for the leader ${endpoint[who]}"
    else
        process=${pid[who]}
        [[ $process =~ ^[0-9]+$ ]] || process=$(cat -- "$process")
        check_target "$process"
        [[ ${signal^^} != *STOP && $signal != "$(kill -l STOP)" ]] || stopped+=("$process")
        kill -s "$signal" "$process"
        echo "SIG$signal to the leader ${endpoint[who]}, process $process"
    fi
    await_leader "no new leader"
    echo "${endpoint[who]} is the leader after $((($(date +%s%N) - began) / 1000000)) ms, including the status requests"
    [ "$round" = "$times" ] || { sleep "$every" & wait $!; }
done
stopped=()
