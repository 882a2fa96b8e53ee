#!/bin/sh
# Performs a rolling upgrade of this node's two nova-supervisor instances, a and
# b. While one is replaced, the other serves every workload. See docs/node/upgrade.md.
#
# usage: upgrade.sh [options] PROGRAM
#   PROGRAM              the new nova-supervisor binary
#   --config PATH        instance configuration (/etc/nova/supervisor-%.toml)
#   --socket PATH        admin socket (/run/nova/%/admin.sock)
#   --installed PATH     instance's binary (/var/lib/nova/bin/%/nova-supervisor)
#   --stop COMMAND       stops an instance and waits for it to exit
#                        (systemctl stop nova-supervisor@%)
#   --start COMMAND      starts an instance (systemctl start nova-supervisor@%)
#   --within COMMAND     runs a program in the instances' network namespace and
#                        as their user (ip netns exec nova setpriv --reuid=nova
#                        --regid=nova --init-groups)
#   --timeout SECONDS    time for an instance to become ready (120)
#   --settle SECONDS     time for guests to discover a new instance (5)
# In paths and commands, % is replaced by a or b.
set -eu

config=/etc/nova/supervisor-%.toml
socket=/run/nova/%/admin.sock
installed=/var/lib/nova/bin/%/nova-supervisor
stop='systemctl stop nova-supervisor@%'
start='systemctl start nova-supervisor@%'
within='ip netns exec nova setpriv --reuid=nova --regid=nova --init-groups'
timeout_s=120
# Guest relays retry an unavailable instance at least every two seconds.
settle=5

usage() {
    sed -n '2,/^set /s/^# \{0,1\}//p' "$0" >&2
    exit 2
}

while [ $# -gt 1 ]; do
    case $1 in
    --config) config=$2 ;;
    --socket) socket=$2 ;;
    --installed) installed=$2 ;;
    --stop) stop=$2 ;;
    --start) start=$2 ;;
    --within) within=$2 ;;
    --timeout) timeout_s=$2 ;;
    --settle) settle=$2 ;;
    *) usage ;;
    esac
    shift 2
done
[ $# -eq 1 ] || usage
[ -x "$1" ] || { echo "$1 is not executable" >&2; exit 2; }

# expand <template> <instance>: replaces % with the instance name.
expand() {
    printf '%s\n' "$1" | sed "s|%|$2|g"
}

# admin <instance> <command...>: runs an admin command with the instance's installed binary.
admin() {
    target=$1
    shift
    "$(expand "$installed" "$target")" "$@" --socket "$(expand "$socket" "$target")"
}

# endpoints <instance> <script>: runs a sed script over the endpoints, one JSON object per line. The
# keys of each object are sorted.
endpoints() {
    json=$(admin "$1" endpoints --json 2> /dev/null) || return 1
    printf '%s\n' "$json" | sed 's/},{"/}\
{"/g' | sed -n "$2"
}

# healthy <instance>: lists serving endpoints as workload/pod. Unhealthy apps are omitted, so they
# do not block an upgrade.
healthy() {
    endpoints "$1" '/"phase":"SERVING"/s/.*"pod_uid":"\([^"]*\)".*"workload":"\([^"]*\)".*/\2\/\1/p'
}

# unmet_needs <instance>: lists missing egress prerequisites as "workload/pod prerequisite".
unmet_needs() {
    rows=$(endpoints "$1" 's/.*"lacks":\[\([^]]*\)\].*"pod_uid":"\([^"]*\)".*"workload":"\([^"]*\)".*/\3\/\2 \1/p') || return 1
    printf '%s\n' "$rows" | tr '",' '  ' | while read -r endpoint needs; do
        for need in $needs; do echo "$endpoint $need"; done
    done
}

# extra_unmet_needs <instance> <other>: lists prerequisites that only <instance> is missing. If
# <other> is down, stopping it loses nothing, so the list is empty.
extra_unmet_needs() {
    other_unmet=$(unmet_needs "$2") || return 0
    unmet_needs "$1" | grep -vxF "$other_unmet" || :
}

# missing_endpoints <instance> <other>: lists endpoints that only <other> serves.
missing_endpoints() {
    # If <other> has stopped in the meantime, use its last known endpoints.
    expected=$(healthy "$2") || expected=$last_served
    actual=$(healthy "$1") || actual=
    printf '%s\n' "$expected" | grep -vxF "$actual" || :
}

last_served=
# can_take_over <instance> <other>: succeeds if <instance> is ready and serves all endpoints of
# <other>.
can_take_over() {
    admin "$1" ready > /dev/null 2>&1 &&
        [ -z "$(missing_endpoints "$1" "$2")" ] &&
        [ -z "$(extra_unmet_needs "$1" "$2")" ]
}

# wait_for_takeover <instance> <other>: polls can_take_over until the timeout.
wait_for_takeover() {
    current=$(healthy "$2") && last_served=$current
    remaining=$timeout_s
    until can_take_over "$1" "$2"; do
        [ "$remaining" -gt 0 ] || return 1
        remaining=$((remaining - 1))
        sleep 1
    done
}

# should_back_up <instance> <other>: succeeds if the installed binary is a valid rollback target.
# The new binary is not, and neither is one whose upgrade never completed.
should_back_up() {
    [ -e "$program.previous" ] || return 0
    ! cmp -s "$program" "$new" && { [ ! -e "$program.tried" ] || can_take_over "$1" "$2"; }
}

# explain_failure <instance> <other>: prints the reasons that <instance> cannot take over.
explain_failure() {
    lines=$(missing_endpoints "$1" "$2")
    [ -z "$lines" ] || printf 'endpoints served by %s but not by %s:\n%s\n' "$2" "$1" "$lines"
    lines=$(extra_unmet_needs "$1" "$2")
    [ -z "$lines" ] || printf '%s\n' \
        "prerequisites missing only on $1" \
        "(a guest needs both host_ports; a credential needs its store or file):" "$lines"
    admin "$1" ready || :
}

# Work on a copy, because PROGRAM may be a .previous file that is about to be overwritten. The
# install directory is known to allow execution.
new=$(mktemp "$(expand "$installed" a).XXXXXX")
trap 'rm -f "$new"' EXIT
trap 'echo "interrupted: an instance may be stopped, so rerun the upgrade" >&2; exit 130' INT TERM HUP
cp "$1" "$new"
chmod 0755 "$new"

for instance in a b; do
    echo "$instance: checking the configuration with the new binary"
    # shellcheck disable=SC2086  # a command and its arguments
    $within "$new" check --config "$(expand "$config" "$instance")" || {
        echo "aborted: nothing was changed; fix the configuration of $instance or use another binary" >&2
        exit 1
    }
done

# If an earlier upgrade left b unable to serve, replace b first while a keeps serving.
order='a b'
can_take_over b a || ! can_take_over a b || order='b a'

for instance in $order; do
    other=$([ "$instance" = a ] && echo b || echo a)
    program=$(expand "$installed" "$instance")
    echo "$instance: waiting for $other to be ready and serve the same endpoints"
    wait_for_takeover "$other" "$instance" || {
        echo "aborted: $instance was not changed because $other cannot take over" >&2
        echo "check $other with 'nova-supervisor ready' and 'nova-supervisor endpoints'" >&2
        explain_failure "$other" "$instance" >&2
        exit 1
    }
    # Copy before stopping the instance, so that a full disk cannot leave it stopped.
    if should_back_up "$instance" "$other"; then cp -p "$program" "$program.previous"; fi
    touch "$program.tried"
    cp "$new" "$program.next"
    chmod 0755 "$program.next"
    echo "$instance: draining connections and stopping"
    sh -c "$(expand "$stop" "$instance")"
    # Replace atomically, so that a concurrent start never sees a partial binary.
    mv "$program.next" "$program"
    echo "$instance: starting the new binary"
    { sh -c "$(expand "$start" "$instance")" && wait_for_takeover "$instance" "$other"; } || {
        echo "aborted: $instance does not serve the same endpoints as $other; check its log" >&2
        explain_failure "$instance" "$other" >&2
        echo "to roll back, rerun the upgrade with $program.previous" >&2
        exit 1
    }
    rm "$program.tried"
    echo "$instance: serving $(healthy "$instance" | wc -l) endpoints"
    sleep "$settle"
done
echo "upgrade complete; the old binaries are kept with the suffix .previous"
