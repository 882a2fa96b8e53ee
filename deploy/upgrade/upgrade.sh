#!/bin/sh
# Upgrades the two instances of nova-supervisor on this node, a and b, one after the other. While one is replaced, the other serves
# every workload. docs/upgrade.md says the same in words.
#
# usage: upgrade.sh [options] PROGRAM
#   PROGRAM               the new nova-supervisor
#   --config PATH         configuration of an instance           (/etc/nova/supervisor-%.toml)
#   --socket PATH         its operator's socket                  (/run/nova/%/admin.sock)
#   --installed PATH      its program                            (/opt/nova/%/nova-supervisor)
#   --stop COMMAND        ends it, and returns when it has ended (systemctl stop nova-supervisor@%)
#   --start COMMAND       starts it                              (systemctl start nova-supervisor@%)
#   --within COMMAND      runs a program as the instances run: in their network namespace, and as their user, whose folders they are
#                         (ip netns exec nova setpriv --reuid=nova --regid=nova --init-groups)
#   --timeout SECONDS    for an instance to be ready            (120)
#   --settle SECONDS      for guests to find a new instance      (5)
# In paths and commands, % stands for a or b.
set -eu

config=/etc/nova/supervisor-%.toml
socket=/run/nova/%/admin.sock
installed=/opt/nova/%/nova-supervisor
stop='systemctl stop nova-supervisor@%'
start='systemctl start nova-supervisor@%'
within='ip netns exec nova setpriv --reuid=nova --regid=nova --init-groups'
timeout_s=120
# The relay of a guest looks for an instance that was away every two seconds at the latest.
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
[ -x "$1" ] || { echo "$1 is no program" >&2; exit 2; }

# of <text> <instance>: the text for that instance
of() {
    printf '%s\n' "$1" | sed "s|%|$2|g"
}

# ask <instance> <question...>: its own program asks it
ask() {
    asked=$1
    shift
    "$(of "$installed" "$asked")" "$@" --socket "$(of "$socket" "$asked")"
}

# endpoints <instance> <script>: what the script of sed prints of its endpoints, each of which is a line of JSON with sorted keys
endpoints() {
    answer=$(ask "$1" endpoints --json 2> /dev/null) || return 1
    printf '%s\n' "$answer" | sed 's/},{"/}\
{"/g' | sed -n "$2"
}

# healthy <instance>: the endpoints that it serves and whose apps answer, as workload/pod. An app that is sick blocks no upgrade.
healthy() {
    endpoints "$1" '/"phase":"SERVING"/s/.*"pod_uid":"\([^"]*\)".*"workload":"\([^"]*\)".*/\2\/\1/p'
}

# lacks <instance>: what calls of apps lack there, a line for each: workload/pod and what
lacks() {
    rows=$(endpoints "$1" 's/.*"lacks":\[\([^]]*\)\].*"pod_uid":"\([^"]*\)".*"workload":"\([^"]*\)".*/\3\/\2 \1/p') || return 1
    printf '%s\n' "$rows" | tr '",' '  ' | while read -r endpoint all; do
        for one in $all; do echo "$endpoint $one"; done
    done
}

# behind <instance> <other>: what this one lacks and the other one does not. With one that has gone, nothing more can be lost.
behind() {
    also=$(lacks "$2") || return 0
    lacks "$1" | grep -vxF "$also" || :
}

# missing <instance> <other>: what the other one serves now and this one does not
missing() {
    # If the other one has gone meanwhile, what was served before counts.
    wanted=$(healthy "$2") || wanted=$served
    has=$(healthy "$1") || has=
    printf '%s\n' "$wanted" | grep -vxF "$has" || :
}

served=
# able <instance> <other>: whether it is ready and serves all that the other one does
able() {
    ask "$1" ready > /dev/null 2>&1 && [ -z "$(missing "$1" "$2")" ] && [ -z "$(behind "$1" "$2")" ]
}

# takes_over <instance> <other>: waits until it is able to
takes_over() {
    present=$(healthy "$2") && served=$present
    left=$timeout_s
    until able "$1" "$2"; do
        [ "$left" -gt 0 ] || return 1
        left=$((left - 1))
        sleep 1
    done
}

# is_way_back <instance> <other>: whether its program is worth keeping: not the new one again, nor one that was tried and never took over
is_way_back() {
    [ -e "$program.previous" ] || return 0
    ! cmp -s "$program" "$new" && { [ ! -e "$program.tried" ] || able "$1" "$2"; }
}

# why <instance> <other>: says why it does not take over
why() {
    absent=$(missing "$1" "$2")
    [ -z "$absent" ] || printf '%s serves these and %s does not:\n%s\n' "$2" "$1" "$absent"
    absent=$(behind "$1" "$2")
    [ -z "$absent" ] || printf '%s alone lacks these (a guest needs both host_ports, a credential its store or file):\n%s\n' "$1" "$absent"
    ask "$1" ready || :
}

# The program may be the one that an instance had before, which is about to be replaced. Kept where programs can be run.
new=$(mktemp "$(of "$installed" a).XXXXXX")
trap 'rm -f "$new"' EXIT
trap 'echo "interrupted: run this again, because an instance may be stopped" >&2; exit 130' INT TERM HUP
cp "$1" "$new"
chmod 0755 "$new"

for instance in a b; do
    echo "$instance: the new program reads its configuration"
    # shellcheck disable=SC2086  # a command and its arguments
    $within "$new" check --config "$(of "$config" "$instance")" || {
        echo "stopped: nothing was changed; correct the configuration of $instance, or ask for another program" >&2
        exit 1
    }
done

# What an upgrade left behind that ended early comes first, while the other one serves.
order='a b'
able b a || ! able a b || order='b a'

for instance in $order; do
    other=$([ "$instance" = a ] && echo b || echo a)
    program=$(of "$installed" "$instance")
    echo "$instance: $other must be ready and serve the same endpoints"
    takes_over "$other" "$instance" || {
        echo "stopped: $instance was not touched, because $other could not take over; ask it: ready, endpoints" >&2
        why "$other" "$instance" >&2
        exit 1
    }
    # While it still serves: a full disk must not leave it stopped.
    if is_way_back "$instance" "$other"; then cp -p "$program" "$program.previous"; fi
    touch "$program.tried"
    cp "$new" "$program.next"
    chmod 0755 "$program.next"
    echo "$instance: stops when what is open has finished"
    sh -c "$(of "$stop" "$instance")"
    # In one step: whoever starts it finds a whole program.
    mv "$program.next" "$program"
    echo "$instance: starts with the new program"
    { sh -c "$(of "$start" "$instance")" && takes_over "$instance" "$other"; } || {
        echo "stopped: $instance does not serve what $other does; look at its log" >&2
        why "$instance" "$other" >&2
        echo "to go back, run this again with $program.previous" >&2
        exit 1
    }
    rm "$program.tried"
    echo "$instance: serves $(healthy "$instance" | wc -l) endpoints"
    sleep "$settle"
done
echo "both instances run the new program; the one before is kept beside it, with .previous after its name"
