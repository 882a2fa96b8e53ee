#!/bin/sh
# Calls the API server as admin: api.sh METHOD PATH [OBJECT]. OBJECT is YAML or JSON.
exec curl --silent --show-error --insecure --noproxy '*' --header "Authorization: Bearer admin" \
  --header "Content-Type: application/yaml" --request "$1" "https://10.88.0.1:6443$2" ${3:+--data-binary "$3"}
