# Follows docs/node/identity.md with a real SPIRE. nginx plays the partner, and Authlib the cloud.
source "$(dirname "$0")/common.sh"

# Public addresses, because the guide's rules list no private ones. They exist only in this namespace.
PARTNER=11.0.0.1
CLOUD=11.0.0.2
WEB=spiffe://example.org/t/shop/w/web

start_node() {
    sed -i 's|^server {|&\n  jwt_issuer = "https://oidc.example.org"|' "$scenarios/spire/server.conf"
    start_spire

    ./novalet -spire-parent spiffe://example.org/node/n1 -spire-socket /run/spire/server.sock >> novalet.log 2>&1 &
    configure '[resolver.hosts]' \
        "'api.partner.example' = '$PARTNER'" "'ledger.partner.example' = '$PARTNER'" \
        "'api.cloud.example' = '$CLOUD'" "'bi.cloud.example' = '$CLOUD'" "'login.cloud.example' = '$CLOUD'"
    systemctl start nova-supervisor@a nova-supervisor@b
    connect_to_host $PARTNER $CLOUD
}

start_partner() {
    server_certificate api URI:spiffe://partner/api
    server_certificate ledger DNS:ledger.partner.example
    cat > nginx.conf << END
daemon off;
master_process off;
pid $PWD/nginx.pid;
events {}
http {
    access_log off;
    ssl_verify_client on;
    server {
        listen $PARTNER:443 ssl;
        ssl_certificate api.crt;
        ssl_certificate_key api.key;
        ssl_client_certificate workload-ca.pem;
        return 200 \$ssl_client_raw_cert;
    }
    server {
        listen $PARTNER:9443 ssl;
        ssl_certificate ledger.crt;
        ssl_certificate_key ledger.key;
        ssl_client_certificate partner-ca.pem;
        return 200 "ledger for \$ssl_client_s_dn\n";
    }
}
END
    nginx -e stderr -c "$PWD/nginx.conf" &> nginx.log &
    eventually prints $PARTNER:9443 ss -Htln
}

start_cloud() {
    server_certificate cloud 'DNS:*.cloud.example'
    spire bundle show -format spiffe > spire-keys.json

    /usr/bin/python3 "$scenarios/oauth_server.py" $CLOUD &> cloud.log &
    eventually prints $CLOUD:443 ss -Htln
}

check_identities() {
    eventually logged 2 'web-1: running'
    eventually both_serve
    eventually on_both web-to-storage explain 'web -> api.cloud.example:443 GET /storage'
    call_the_services > calls.log

    prints "URI:$WEB\$" openssl x509 -in calls.log -noout -ext subjectAltName
    grep -x 'ledger for CN=partner' calls.log
    grep -x "reports for $WEB" calls.log
    grep -x "storage.read for $WEB by urn:ietf:params:oauth:grant-type:jwt-bearer" calls.log
}

# storage_responds SED_SCRIPT PATTERN: edits the declaration, and waits for its effect.
storage_responds() {
    sed -i "$1" rules/cloud.yaml
    publish_the_rules
    eventually prints "$2" from_web http://api.cloud.example/storage
}

check_other_grants() {
    storage_responds 's/grant: .*/grant: client_credentials/' "^storage.read for $WEB by client_credentials"
    storage_responds 's/grant: .*/grant: token_exchange/' "^storage.read for $WEB by .*:token-exchange"
}

check_wrong_audience() {
    storage_responds 's/audience: https.*/audience: other/' 'the token endpoint responded with 400 invalid_grant'
}

systemctl start nova-network
mkdir pods

step sign_a_policy start_node place_the_pods start_partner start_cloud
step present_the_svid present_a_stored_certificate send_a_token publish_the_rules grant_the_credentials
step check_identities check_other_grants check_wrong_audience
