# Follows docs/node/tokens.md with a real SPIRE and a real Keycloak. MinIO plays AWS's STS and S3.
source "$(dirname "$0")/common.sh"

# Public addresses, because the guide's rules list no private ones. They exist only in this namespace.
WEB_SERVER=11.0.0.1
KEYCLOAK=11.0.0.2
MINIO=11.0.0.3
BUCKET_HOST=reports.s3.eu-west-1.amazonaws.com
# MinIO's keys expire with the JWT-SVID that they were issued for.
SVID_SECONDS=20

boto3_dir=$(jq -er .boto3 <<< "$NOVA_PACKAGES")
printf '#!/bin/sh\nPYTHONPATH=%s exec /usr/bin/python3 "$@"\n' "$boto3_dir" | install -D /dev/stdin boto3-bin/python3
PATH=$PWD/boto3-bin:$PATH

# Gives each server a name, and a certificate under a CA that this host trusts.
name_the_servers() {
    cat >> /etc/hosts << END
$WEB_SERVER spire.example.com
$KEYCLOAK login.example.com
END
    cat partner-ca.pem >> /etc/ssl/certs/ca-certificates.crt
    unset SSL_CERT_FILE SSL_CERT_DIR

    server_certificate web 'DNS:*.example.com'
    server_certificate aws "DNS:sts.eu-west-1.amazonaws.com,DNS:$BUCKET_HOST"
    install -D -t /etc/spire web.crt web.key

    configure '[resolver.hosts]' "'billing.example.com' = '$WEB_SERVER'" "'login.example.com' = '$KEYCLOAK'" \
        "'sts.eu-west-1.amazonaws.com' = '$MINIO'" "'$BUCKET_HOST' = '$MINIO'"
    connect_to_host $WEB_SERVER $KEYCLOAK $MINIO
}

start_keycloak() {
    # The server writes into its own directory.
    cp -r "$(dirname "$(readlink -f "$(command -v kc.sh)")")/.." keycloak

    KC_BOOTSTRAP_ADMIN_USERNAME=admin KC_BOOTSTRAP_ADMIN_PASSWORD=admin JAVA_OPTS_APPEND=-XX:TieredStopAtLevel=1 \
        keycloak/bin/kc.sh start-dev --features=spiffe --hostname=https://login.example.com \
        --http-host=$KEYCLOAK --https-port=443 --truststore-paths="$PWD/partner-ca.pem" \
        --https-certificate-file="$PWD/web.crt" --https-certificate-key-file="$PWD/web.key" &> keycloak.log &
    keycloak_pid=$!
}

start_node() {
    sed -n '/^```hcl/,/^```/{//!p}' /usr/local/share/doc/nova-runtime/docs/node/tokens.md > settings.hcl
    echo "default_jwt_svid_ttl = \"${SVID_SECONDS}s\"" >> settings.hcl
    sed -i '/^server {/r settings.hcl' "$scenarios/spire/server.conf"
    start_spire

    ./novalet -spire-parent spiffe://example.org/node/n1 -spire-socket /run/spire/server.sock >> novalet.log 2>&1 &
    systemctl start nova-supervisor@a nova-supervisor@b
}

# Serves SPIRE's keys as its OIDC Discovery Provider would, and an API for which Keycloak verifies each token.
start_web_server() {
    mkdir -p oidc/.well-known
    spire bundle show -format spiffe | jq '{keys: [.keys[] | select(.use == "jwt-svid") | .use = "sig"]}' > oidc/keys
    jq -n '{issuer: "https://spire.example.com", jwks_uri: "https://spire.example.com/keys"}' \
        > oidc/.well-known/openid-configuration

    cat > nginx.conf << END
daemon off;
master_process off;
pid $PWD/nginx.pid;
events {}
http {
    access_log off;
    server {
        listen $WEB_SERVER:443 ssl;
        ssl_certificate web.crt;
        ssl_certificate_key web.key;
        root $PWD/oidc;
        location = /account {
            proxy_pass https://login.example.com/realms/shop/protocol/openid-connect/userinfo;
        }
    }
}
END
    nginx -e stderr -c "$PWD/nginx.conf" &> nginx.log &
    eventually prints $WEB_SERVER:443 ss -Htln
}

start_minio() {
    install -D aws.crt minio-certs/public.crt
    install -D aws.key minio-certs/private.key
    mkdir -p minio-data/reports

    MINIO_DOMAIN=s3.eu-west-1.amazonaws.com MINIO_SITE_REGION=eu-west-1 MINIO_BROWSER=off MINIO_UPDATE=off \
        MINIO_IDENTITY_OPENID_CONFIG_URL=https://spire.example.com/.well-known/openid-configuration \
        MINIO_IDENTITY_OPENID_CLIENT_ID=sts.amazonaws.com MINIO_IDENTITY_OPENID_ROLE_POLICY=readwrite \
        HOME=$PWD minio server minio-data --address $MINIO:443 --certs-dir minio-certs &> minio.log &
    eventually grep -q 'arn:minio' minio.log
}

log_in_to_keycloak() {
    # The first start can take longer than `eventually` waits.
    until grep -q 'Listening on' keycloak.log; do
        kill -0 "$keycloak_pid"
        sleep 0.5
    done

    export KC_OPTS="-Duser.home=$PWD -XX:TieredStopAtLevel=1"
    keytool -importcert -noprompt -file partner-ca.pem -keystore trust.p12 -storepass example
    kcadm.sh config truststore --trustpass example "$PWD/trust.p12"
    kcadm.sh config credentials --server https://login.example.com --realm master --user admin --password admin
}

use_minio_role() {
    local role
    role=$(grep -o 'arn:minio:[[:graph:]]*' minio.log)
    sed -i "s|role_arn: .*|role_arn: $role|" rules/reports.yaml
}

# fetches NAME: prints how many tokens both supervisors have obtained for a credential.
fetches() {
    jq -s --arg name "$1" \
        'map(select(.rule == "@token" and .credential == $name and .status == 200) | .decision_id) | unique | length' \
        /var/log/nova/{a,b}/audit.jsonl
}

# either_warns PATTERN
either_warns() {
    local instance
    for instance in a b; do
        nova-supervisor ready --json --socket /run/nova/$instance/admin.sock || true
    done | grep -E -- "$1"
}

check_keycloak_token() {
    eventually logged 2 'web-1: running'
    eventually both_serve
    eventually on_both web-to-billing explain 'web -> billing.example.com:443 GET /account'

    prints '"preferred_username":"service-account-web"' call_with_the_token
}

# call_and_count COUNT: makes one call, and checks that the supervisors have obtained that many tokens.
call_and_count() {
    call_with_the_token
    [ "$(fetches billing)" -ge "$1" ]
}

both_have_valid_token() {
    for _ in 1 2 3 4 5 6; do
        prints service-account-web call_with_the_token || return
    done
}

# The tokens last an hour, so only the 401 can cause their renewal. Each supervisor has a token of its own.
check_revoked_token_is_renewed() {
    eventually call_and_count 2

    kcadm.sh update realms/shop -s notBefore=$((EPOCHSECONDS + 1))
    eventually prints '^401$' from_web -o /dev/null -w '%{http_code}' http://billing.example.com/account

    eventually call_and_count 4
    eventually both_have_valid_token
}

check_keys_are_renewed() {
    prints '^42 orders$' call_with_the_keys

    ip netns exec pod-web-1 env http_proxy=http://127.0.0.1:3128 python3 "$scenarios/s3_client.py" $((SVID_SECONDS + 5))

    # Two instances need no more than two fetches without a renewal.
    [ "$(fetches reports)" -gt 2 ]
}

# check_refusal FILE URL CODE DESCRIPTION: gives a credential the wrong audience.
check_refusal() {
    sed -i 's|audience: .*|&/token|' "rules/$1"
    publish_the_rules

    eventually prints "the token endpoint responded with $3" from_web "$2"
    either_warns "$3: $4"
    grep -h "$3: $4" /run/nova-supervisor@?.log

    from_web "$2" > response.log
    exits_with 1 grep "$4" response.log /var/log/nova/{a,b}/audit.jsonl
}

check_refusals() {
    check_refusal billing.yaml http://billing.example.com/account '400 invalid_client' 'Invalid token audience'
    check_refusal reports.yaml http://$BUCKET_HOST/today.txt '400 InvalidParameterValue' 'STS JWT Token has .* invalid'
}

# The JWT-SVIDs, Keycloak's tokens and MinIO's session tokens are all JWTs.
check_no_token_is_logged() {
    exits_with 1 grep eyJ /run/nova-supervisor@?.log /var/log/nova/{a,b}/audit.jsonl
}

systemctl start nova-network
mkdir pods

step sign_a_policy name_the_servers start_keycloak start_node place_the_pods start_web_server start_minio
step log_in_to_keycloak trust_spire_in_keycloak
kcadm.sh update realms/shop -s accessTokenLifespan=3600

step declare_the_keycloak_token declare_the_aws_keys use_minio_role publish_the_rules apply_the_declarations
step check_keycloak_token check_revoked_token_is_renewed check_keys_are_renewed check_refusals check_no_token_is_logged
