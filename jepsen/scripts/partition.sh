#!/usr/bin/env bash
# Drops the packets that a network namespace receives from some addresses. After some seconds, removes the rules and
# prints the number of dropped packets.
#
#   partition.sh --namespace NAME --from IP[,IP...] [--seconds 5] [--loss PERCENT] [--both]
#   partition.sh --this-host --from IP[,IP...] ...
#
#   by default      drops only incoming packets. To drop only a member's outgoing ones, name its peers' namespaces
#   --both          also drops outgoing packets to those addresses
#   --loss 30       drops only that percentage of the packets
#
# The rules apply to the named namespace (`ip netns`), or with --this-host to the script's own. All ports are affected,
# except for the SSH connection through which the script was started.
#
# Example: member m0 is cut off from m1 and m2 for ten seconds
#   partition.sh --namespace m0 --from 10.99.0.2,10.99.0.3 --both --seconds 10
set -euo pipefail
usage() { sed -n '2,/^set /{/^set /d;s/^# \{0,1\}//;p}' "$0"; }
fail() { echo "partition.sh: $*" >&2; exit 1; }

namespace="" from="" seconds=5 loss="" both="" inside=()
while [ $# -gt 0 ]; do
    case $1 in
        --help) usage; exit 0 ;;
        --namespace) namespace=$2 inside=(ip netns exec "$2"); shift 2 ;;
        --this-host) namespace=${namespace:-this host}; shift ;;
        --from) from=$2; shift 2 ;;
        --seconds) seconds=$2; shift 2 ;;
        --loss) loss=$2; shift 2 ;;
        --both) both=yes; shift ;;
        *) fail "unknown: $1 (try --help)" ;;
    esac
done
[ -n "$namespace" ] && [ -n "$from" ] || { usage >&2; exit 1; }
[[ $seconds =~ ^[0-9]{1,4}(\.[0-9]+)?$ && $seconds =~ [1-9] ]] && [ "${seconds%.*}" -le 3600 ] ||
    fail "--seconds must be above 0 and at most 3600"
[[ $loss =~ ^([1-9][0-9]?|100)?$ ]] || fail "--loss must be between 1 and 100"
[[ $from =~ ^[[:alnum:].,/\ -]+$ ]] || fail "--from must be a list of IPv4 addresses"
[ ${#inside[@]} = 0 ] || [ -e "/run/netns/$namespace" ] || fail "there is no network namespace $namespace"
command -v nft >/dev/null || fail "nft is not installed"

# Prints the addresses and ports of the caller's SSH connection, if any. sudo removes the variable, so it is looked up
# in all callers.
ssh_connection() {
    local caller=$$
    while [ "${caller:-0}" != 0 ]; do
        ! grep -zsm 1 '^SSH_CONNECTION=' "/proc/$caller/environ" | tr -d '\0' | cut -d = -f 2 | grep . || return 0
        caller=$(awk '$1 == "PPid:" { print $2 }' "/proc/$caller/status")
    done
}
spare_in="" spare_out=""
if [[ $(ssh_connection) =~ ^([0-9.]+)\ ([0-9]+)\ [0-9.]+\ ([0-9]+)$ ]]; then
    client=${BASH_REMATCH[1]} client_port=${BASH_REMATCH[2]} server_port=${BASH_REMATCH[3]}
    spare_in="ip saddr $client tcp sport $client_port tcp dport $server_port accept;"
    spare_out="ip daddr $client tcp dport $client_port tcp sport $server_port accept;"
fi

table=cut_$$
share=${loss:+numgen random mod 100 <= $((loss - 1))}
heal() { "${inside[@]}" nft delete table inet "$table" 2>/dev/null || true; }
# A second signal must not interrupt the cleanup.
signals=(HUP INT QUIT PIPE TERM)
trap 'trap "" "${signals[@]}"; exit 130' "${signals[@]}"
trap 'trap "" "${signals[@]}"; heal; jobs -p | xargs -r kill 2>/dev/null || true' EXIT
rules="table inet $table {
    chain in { type filter hook input priority 0; $spare_in ip saddr { $from } $share counter drop; }"
[ -z "$both" ] || rules+="
    chain out { type filter hook output priority 0; $spare_out ip daddr { $from } $share counter drop; }"
"${inside[@]}" nft -f - <<<"$rules
}"
echo "$namespace drops ${loss:+$loss% of the }packets from $from${both:+, in both directions}"
sleep "$seconds" &
wait $!
dropped=$("${inside[@]}" nft list table inet "$table" |
    awk '/counter packets/ { for (i = 1; i < NF; i++) if ($i == "packets") n += $(i + 1) } END { print n + 0 }')
heal
echo "healed; $dropped packets were dropped"
[ "$dropped" -gt 0 ] || fail "no effect: nothing was dropped"
