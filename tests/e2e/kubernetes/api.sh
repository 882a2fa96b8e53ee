#!/bin/sh
# Calls the API server of the node that we are on, as its admin: api.sh METHOD PATH [OBJECT], which may be YAML or JSON.
exec curl --silent --show-error --cacert /run/kubernetes/apiserver.crt --header "Authorization: Bearer admin" \
  --header "Content-Type: application/yaml" --request "$1" "https://10.88.0.1:6443$2" ${3:+--data-binary "$3"}
