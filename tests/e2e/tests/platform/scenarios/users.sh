# Follows the guide, and then checks a credential, an agent's restart, a drain and a syscall profile.
source "$(dirname "$0")/common.sh"

IMAGE=sha256:$(printf '%064d' 1)

# The guide's node has neither credentials nor names of external hosts.
add_credential() {
    echo sk-test-4242 | install -D -o nova -m 0400 /dev/stdin /etc/nova/credentials/payments
    configure '[credentials]' 'dir = "/etc/nova/credentials"'
    configure '[resolver]' 'hosts = { "api.example.com" = "10.64.99.1" }'

    cat >> demo/rules.yaml << 'END'
  - id: web-to-api
    tenant: shop
    from: {workload: web}
    to: {external: api.example.com, port: 443, ca: partner-ca, addresses: [10.64.99.1/32]}
    http: {methods: [POST], paths: [/v1/charges]}
    credential: payments
credentials:
  - {name: payments, tenant: shop, form: bearer, hosts: [api.example.com], owner: payments}
END
    echo '    credentials: [payments]' >> demo/workloads.yaml
    sed -i 's/"isolation"/"credentials": ["payments"], &/' demo/web.json
}

check_start_order() {
    local events
    events=$(sed -n 's/.* orders-1: \(slot . reports \)\?\([A-Za-z_]*\).*/\2/p' novalet.log | xargs)
    [[ $events =~ ^PENDING.*SVID_READY.*\ HEALTHY.*\ READY.*SERVING.*running ]]
}

check_socket_is_private() {
    exits_with 7 setpriv --reuid nova-syscalls --regid nova --clear-groups \
        curl -s --unix-socket /run/nova/novalet.sock http://agent/
}

check_credential() {
    server_certificate api DNS:api.example.com
    respond_to_post | openssl s_server -quiet -naccept 1 -accept 10.64.99.1:443 -key api.key -cert api.crt &> api.log &
    eventually prints :443 ss -Htln

    from_web --fail -X POST http://api.example.com/v1/charges
    grep -i 'authorization: Bearer sk-test-4242' api.log
}

respond_to_post() {
    eventually grep -q POST api.log
    printf 'HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n'
}

check_agent_restart() {
    local guests
    guests=$(pgrep -x nova-init)
    on_both '^nova_warning.code="agent_disconnected". 0$' metrics

    kill -KILL "$agent"
    eventually on_both '^nova_warning.code="agent_disconnected". 1$' metrics
    prints 'order 42' from_web http://orders/v1/orders/42

    ./novalet >> novalet.log 2>&1 &
    agent=$!
    eventually logged 4 '.-1: running'
    eventually on_both '^nova_warning.code="agent_disconnected". 0$' metrics

    prints 'order 42' from_web http://orders/v1/orders/42
    [ "$(pgrep -x nova-init)" = "$guests" ]
}

check_syscalls() {
    local log=/var/log/nova/syscalls/audit.jsonl

    sed "s/\"isolation\"/\"image_digest\": \"$IMAGE\", &/" demo/orders.json > pods/orders-2.json
    eventually grep -q no_profile $log
    eventually grep 'orders-2: failed' novalet.log
    logged 0 'orders-2: READY'

    # The agent keeps trying, so the app starts once the node records it.
    sed -i.enforcing 's/^id = .*/&\nmode = "dev"\nrecord = true/' /etc/nova/syscalls.toml
    systemctl restart nova-syscall-supervisor
    eventually logged 1 'orders-2: running'
    prints 'order 42' from_partner /v1/orders/42
    eventually grep -q '"call":"shutdown"' $log
    sign_profile $log

    mv /etc/nova/syscalls.toml{.enforcing,}
    systemctl restart nova-syscall-supervisor
    restart_pod orders-2 '$G'
    prints 'order 42' from_partner /v1/orders/42

    # This page starts a shell, which the recording has not seen.
    from_partner /v1/orders/slow/ > shell.log
    exits_with 1 grep started shell.log
    eventually grep -qE '"call":"(vfork|execve)".*_not_listed' $log
}

sign_profile() {
    nova-policy profile propose --log "$1" --workload orders --output profile.json
    for role in owner security; do
        nova-policy keygen --key-id $role --output $role.pem --public $role.json
        nova-policy profile approve profile.json --role $role --key $role.pem --key-id $role --output by-$role.json
    done

    nova-policy profile sign profile.json --approval by-owner.json --approval by-security.json \
        --owners owner.json --security security.json --key key.pem --key-id k1 --output /etc/nova/profiles/orders.json
}

# Without a switch, the kernel refuses new connections.
check_drain_refuses() {
    check_drain 7
}

step start_the_agent check_socket_is_private check_the_protocol
step add_credential sign_a_policy start_the_supervisors place_the_pods check_start_order
step check_calls check_credential check_agent_restart check_drain_refuses check_syscalls
step drain_the_pods check_nothing_is_left
