#!/bin/sh
# Runs the steps of README.md in a temporary directory and cleans up afterwards.
# usage: try.sh [BIN_DIR]      (default: target/debug in this repository)
set -eu

script_dir=$(CDPATH= cd -- "$(dirname -- "$0")" && pwd)
bin=${1:-${CARGO_TARGET_DIR:-$script_dir/../../target}/debug}
bin=$(CDPATH= cd -- "$bin" && pwd)
PATH=$bin:$PATH
for program in nova-supervisor nova-policy nova-relay nova-agent nova-lab curl openssl; do
    command -v "$program" > /dev/null || { echo "$program is missing: run cargo build --bins, install curl and openssl" >&2; exit 2; }
done

# Keep this short: Unix socket paths are limited to 107 bytes.
work=$(mktemp -d "${TMPDIR:-/tmp}/nova.XXXXXX")
pids=
cleanup() {
    code=$?
    trap - EXIT INT TERM HUP
    if [ "$code" -ne 0 ]; then
        tail -n 20 "$work"/*.log "$work"/*.jsonl >&2 || true
    fi
    # shellcheck disable=SC2086
    [ -z "$pids" ] || kill $pids 2> /dev/null || true
    wait
    rm -rf "$work"
    exit "$code"
}
trap cleanup EXIT
trap 'exit 130' INT
trap 'exit 143' TERM HUP

cp "$script_dir"/*.toml "$script_dir"/*.yaml "$script_dir"/*.json "$script_dir"/*.ext "$work"
cd "$work"
umask 077

# spawn <name> <command...>: runs a command in the background, logging to <name>.log.
spawn() {
    log=$1.log
    shift
    "$@" > "$log" 2>&1 < "${input:-/dev/null}" &
    pids="$pids $!"
}

# wait_for <description> <command...>: retries a command for up to a minute.
wait_for() {
    description=$1
    shift
    attempts=0
    until "$@" > /dev/null 2>&1; do
        attempts=$((attempts + 1))
        # shellcheck disable=SC2086
        if [ "$attempts" -gt 300 ] || ! kill -0 $pids 2> /dev/null; then
            echo "failed: timed out or a process exited while waiting for $description" >&2
            exit 1
        fi
        sleep 0.2
    done
}

# check <description> <expected> <actual>
check() {
    if [ "$2" != "$3" ]; then
        echo "failed: $1: expected $2, got $3" >&2
        exit 1
    fi
    echo "ok: $1: $3"
}

both_serving() {
    [ "$(nova-supervisor endpoints --socket admin.sock --json | grep -o '"stage":"serving"' | wc -l)" -eq 2 ]
}

# contains <pattern> <file>: prints yes or no.
contains() {
    if grep -q -- "$1" "$2"; then echo yes; else echo no; fi
}

# or_rejected <command...>: runs curl and prints "rejected" if it fails, as on a TLS alert.
or_rejected() {
    "$@" || echo rejected
}

rejections_logged() {
    grep -q '"reason":"no_client_cert"' audit.jsonl && grep -q '"reason":"peer_untrusted"' audit.jsonl
}

invoice_allowed() {
    [ "$(curl -s -m 10 -o response -w '%{http_code}' -x http://127.0.0.1:23128 http://service-a.t.nova:28443/v1/invoices/7)" = 200 ]
}

# 1. Create a trusted and an untrusted CA, each with one client certificate.
for ca in partner untrusted; do
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj "/CN=$ca CA" -addext keyUsage=critical,keyCertSign -keyout $ca-ca.key -out $ca-ca.pem 2>> openssl.log
    openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=shop -keyout $ca.key -out $ca.csr 2>> openssl.log
    openssl x509 -req -days 1 -in $ca.csr -CA $ca-ca.pem -CAkey $ca-ca.key -CAcreateserial -extfile caller.ext -out $ca.pem 2>> openssl.log
done

# 2. Build a signed bundle and check the configuration.
nova-policy keygen --key-id k1 --output key.pem --public keys.json > keygen.log
nova-policy bundle build --rules rules.yaml --workloads endpoints.yaml --node node-1 --key key.pem --key-id k1 --output bundle.tar.gz > bundle.log
check "configuration and endpoints are checked" "configuration is valid" "$(nova-supervisor check --config supervisor.toml)"

# 3. Start the supervisor.
mkdir -p guests/pod-x guests/pod-a guest-x guest-a
spawn supervisor nova-supervisor run --config supervisor.toml
wait_for "the admin socket" nova-supervisor policy --socket admin.sock

# 4. Start a muxer and a relay for each guest, and the app of service-a.
spawn mux-x nova-agent mux --socket guests/pod-x/v.sock --guest guest-x
spawn mux-a nova-agent mux --socket guests/pod-a/v.sock --guest guest-a
input=guest-x.json
spawn relay-x nova-relay
input=guest-a.json
spawn relay-a nova-relay
input=
spawn app nova-lab app --listen 127.0.0.1:28080 --name service-a --records app.jsonl
wait_for "both endpoints to be serving" both_serving
wait_for "the proxy of guest x" curl -s -m 10 -o response -x http://127.0.0.1:23128 http://unknown.t.nova/
nova-supervisor ready --socket admin.sock > ready.log
check "the node is ready" yes "$(contains '^ready: node-1' ready.log)"

# 5. Send requests from guest x.
status=$(curl -s -m 20 -o response -w '%{http_code}' -x http://127.0.0.1:23128 http://service-a.t.nova:28443/v1/orders/42)
check "guest x reads an order" 200 "$status"
check "the app receives the caller's identity" yes "$(contains 'URI=spiffe://dev.invalid/t/t/w/x' app.jsonl)"
status=$(curl -s -m 20 -D head -o response -w '%{http_code}' -x http://127.0.0.1:23128 http://service-a.t.nova:28443/v1/invoices/7)
check "guest x reads an invoice" 403 "$status"
check "the denied request reached the app" no "$(contains /v1/invoices app.jsonl)"

# 6. Explain the denial.
id=$(sed -n 's/^x-nova-decision-id: *\([0-9a-f-]*\).*/\1/Ip' head)
wait_for "the denial in the audit log" grep -q "$id" audit.jsonl
nova-supervisor replay --socket admin.sock "$id" > replay.log
cat replay.log
check "replay still denies the request" yes "$(contains '^then: deny (l7_mismatch).*now: deny (l7_mismatch)' replay.log)"

# 7. Publish a new rule while the supervisor is running.
sed -i 's|paths: \["/v1/orders/\*\*"\]|paths: ["/v1/orders/**", "/v1/invoices/**"]|' rules.yaml
nova-policy bundle build --rules rules.yaml --workloads endpoints.yaml --node node-1 --key key.pem --key-id k1 --output bundle.tar.gz >> bundle.log
wait_for "the new rule" invoice_allowed
check "guest x reads the invoice without a restart" 200 "$(curl -s -m 20 -o response -w '%{http_code}' -x http://127.0.0.1:23128 http://service-a.t.nova:28443/v1/invoices/7)"
nova-supervisor replay --socket admin.sock "$id" > replay.log
check "replay now allows the request" yes "$(contains '^then: deny (l7_mismatch).*now: allow (rule x-to-a)' replay.log)"

# 8. Connect as external clients, with and without certificates.
status=$(or_rejected curl -s -m 20 -o response -w '%{http_code}' --resolve service-a.t.nova:28443:127.0.0.21 --cacert dev-ca.pem --cert partner.pem --key partner.key https://service-a.t.nova:28443/v1/orders/42)
check "the partner reads an order" 200 "$status"
status=$(or_rejected curl -s -m 20 -o response -w '' --resolve service-a.t.nova:28443:127.0.0.21 --cacert dev-ca.pem --cert untrusted.pem --key untrusted.key https://service-a.t.nova:28443/v1/orders/42)
check "the same SPIFFE ID from another CA" rejected "$status"
status=$(or_rejected curl -s -m 20 -o response -w '' --resolve service-a.t.nova:28443:127.0.0.21 --cacert dev-ca.pem https://service-a.t.nova:28443/v1/orders/42)
check "no certificate" rejected "$status"
wait_for "both rejections in the audit log" rejections_logged
check "the audit log records the reason" yes "$(contains '"reason":"peer_untrusted"' audit.jsonl)"
echo "all steps passed"
