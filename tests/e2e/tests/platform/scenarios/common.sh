# Sourced by each scenario. guide.sh has a function for each section of docs/node/{protocol,identity,tokens,kata}.md.
set -Eeuo pipefail

scenarios=$(dirname "$0")
source "$scenarios/guide.sh"

# /run may not allow execution.
work=/var/lib/nova/example
cp -r "$scenarios/../node-agent" $work
cd $work

finish() {
    if [ $? != 0 ]; then
        tail -n 40 ./*.log /run/*.log /run/novalet/*.log /var/log/nova/syscalls/*.jsonl >&2 || true
    fi
    jobs -p | xargs --no-run-if-empty kill 2> /dev/null || true
}
trap finish EXIT
trap 'echo "FAILED: $BASH_COMMAND, at ${BASH_SOURCE[0]}:$LINENO in ${FUNCNAME[*]:-main}" >&2' ERR
trap 'echo "TIMED OUT in ${FUNCNAME[*]:-main}" >&2; exit 1' TERM

# step FUNCTION...
step() {
    local name
    for name; do
        echo "== $name (at $SECONDS s)" >&2
        "$name"
    done
}

eventually() {
    local deadline=$((SECONDS + 120))
    while [ $SECONDS -lt $deadline ]; do
        "$@" &> /dev/null && return
        sleep 0.2
    done
    "$@"
}

# exits_with CODE COMMAND...
exits_with() {
    local code=0
    "${@:2}" || code=$?
    [ $code = "$1" ]
}

# prints PATTERN COMMAND...
prints() {
    local output
    output=$("${@:2}") && grep -E -- "$1" <<< "$output"
}

# logged COUNT PATTERN: checks the number of matching lines in the agent's log.
logged() {
    [ "$(grep -c -- "$2" novalet.log || true)" = "$1" ]
}

# on_both PATTERN ADMIN_COMMAND...
on_both() {
    prints "$1" nova-supervisor "${@:2}" --socket /run/nova/a/admin.sock &&
        prints "$1" nova-supervisor "${@:2}" --socket /run/nova/b/admin.sock
}

from_web() {
    ip netns exec pod-web-1 curl -sS --proxy 127.0.0.1:3128 "$@"
}

# from_outside PATH OPTION...
from_outside() {
    curl -sS --cacert workload-ca.pem --connect-to ::10.64.3.21 "https://orders.shop.nova$1" "${@:2}"
}

from_partner() {
    from_outside "$@" --cert partner.crt --key partner.key
}

# server_certificate NAME SAN: writes NAME.key and NAME.crt, under the partner's CA.
server_certificate() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$1" \
        -CA partner-ca.pem -CAkey partner-ca.key -keyout "$1.key" -out "$1.crt" \
        -addext "subjectAltName=$2" -addext basicConstraints=critical,CA:FALSE \
        -addext keyUsage=critical,digitalSignature 2>> openssl.log
}

start_spire() {
    local node=spiffe://example.org/node/n1 token
    export DIR=/run/spire ADDRESS=127.0.0.1 TRUST_DOMAIN=example.org
    mkdir -p $DIR/private

    spire-server run -expandEnv -config "$scenarios/spire/server.conf" &> spire-server.log &
    eventually spire healthcheck
    spire bundle show | tee workload-ca.pem > $DIR/bundle.pem
    spire entry create -parentID $node -spiffeID spiffe://example.org/nova/supervisor -selector "unix:uid:$(id -u nova)"

    token=$(spire token generate -spiffeID $node | sed -n 's/^Token: //p')
    setpriv --regid nova --clear-groups \
        spire-agent run -expandEnv -config "$scenarios/spire/agent.conf" -joinToken "$token" &> spire-agent.log &
    eventually test -S $DIR/private/admin.sock
}

spire() {
    spire-server "$@" -socketPath /run/spire/server.sock
}

# configure TOML: appends to the configuration of both supervisors.
configure() {
    printf '%s\n' "$@" | tee -a /etc/nova/supervisor-?.toml > /dev/null
}

# connect_to_host ADDRESS...: gives this host the addresses, and makes it the supervisors' default route.
connect_to_host() {
    local address
    ip link add to-nova up type veth peer name up0 netns nova
    for address in 10.64.99.1/24 "$@"; do
        ip address add "$address" dev to-nova
    done
    ip route add 10.64.3.0/26 via 10.64.99.2

    ip -n nova link set up0 up
    ip -n nova address add 10.64.99.2/24 dev up0
    ip -n nova route add default via 10.64.99.1
}

# restart_pod UID SED_SCRIPT: edits a pod's file, and waits until the pod runs again.
restart_pod() {
    local boots
    boots=$(grep -c "$1: running" novalet.log)
    sed -i "$2" "pods/$1.json"
    eventually logged $((boots + 1)) "$1: running"
    eventually both_serve
}

both_serve() {
    on_both '"phase":"SERVING".*"phase":"SERVING"' endpoints --json > /dev/null
}

check_calls() {
    eventually both_serve
    make_calls > calls.log
    [ "$(grep -cx 'order 42' calls.log)" = 3 ]
    grep 'then: deny (l7_mismatch).*now: deny (l7_mismatch)' calls.log

    # The app of web makes the same call, with the variables that it has from the agent.
    eventually grep -qx 'order 42' /run/novalet/pod-web-1.log
    [ "$(ip netns exec pod-web-1 ls /sys/class/net)" = lo ]

    if from_outside /v1/orders/42; then false; fi
    eventually grep -q no_client_cert /var/log/nova/{a,b}/audit.jsonl
}

# Adds /v1/orders/slow/ to the app. It prints the caller's identity once /run/nova-demo/go exists.
add_slow_page() {
    install -D /dev/stdin /run/nova-demo/cgi-bin/index.cgi << 'END'
#!/bin/sh
printf 'Content-Type: text/plain\r\n\r\nstarted\n'
until [ -e /run/nova-demo/go ]; do sleep 0.2; done
echo "finished for $HTTP_X_FORWARDED_CLIENT_CERT"
END
    mkdir -p /run/nova-demo/v1/orders/slow
}

# check_drain CODE: drains orders during a request. CODE is curl's exit code for a new connection.
check_drain() {
    add_slow_page
    restart_pod orders-1 's/"isolation"/"drain_timeout_ms": 300000, &/'

    from_partner /v1/orders/slow/ --no-buffer > slow.log &
    local request=$!
    eventually grep started slow.log

    local removals
    removals=$(grep -c 'orders-1: removed' novalet.log)
    rm pods/orders-1.json
    eventually exits_with "$1" from_partner /v1/orders/42 --connect-timeout 2

    touch /run/nova-demo/go
    wait $request
    grep 'finished for .*URI=spiffe://partner/billing' slow.log

    eventually logged $((removals + 1)) 'orders-1: removed'
    logged 0 'orders-1: the supervisors did not confirm'
}

check_nothing_is_left() {
    [ -z "$(ip -n nova route show table local root 10.64.3.0/26)" ]
    [ -z "$(ls /run/nova/guests)" ]
    [ "$(ls /run/netns)" = nova ]
    exits_with 1 grep boot_token /run/nova/syscall-endpoints.yaml
    exits_with 1 pgrep -f 'nova-(init|relay|shim|agent)|httpd'
}
