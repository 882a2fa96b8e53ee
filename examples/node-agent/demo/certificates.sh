#!/bin/sh
# Writes the demo's certificates to the current directory: two CAs, a partner's client certificate,
# and in svids/ the files that replace SPIRE. They expire after a week.
set -eu

# request NAME KEY CERTIFICATE [OPTION...]
request() {
    name=$1 key=$2 certificate=$3
    shift 3
    openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out "$key"
    openssl req -x509 -days 7 -subj "/CN=$name" -key "$key" -out "$certificate" "$@"
}

# issue CA PATH NAMES
issue() {
    request "$(basename "$2")" "$2.key" "$2.crt" -CA "$1.pem" -CAkey "$1.key" \
        -addext "subjectAltName=$3" -addext basicConstraints=critical,CA:FALSE \
        -addext keyUsage=critical,digitalSignature -addext extendedKeyUsage=serverAuth,clientAuth
}

for ca in workload-ca partner-ca; do
    request $ca $ca.key $ca.pem -addext keyUsage=critical,keyCertSign
done
issue partner-ca partner URI:spiffe://partner/billing

mkdir -p svids
cp workload-ca.pem svids/bundle.pem
for workload in orders web redis; do
    issue workload-ca svids/$workload.shop "URI:spiffe://example.org/t/shop/w/$workload,DNS:$workload.shop.nova"
done
