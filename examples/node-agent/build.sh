#!/bin/sh
# Generates the gRPC server from control.proto, and builds ./novalet. Needs Go and protoc.
set -eu
protos=$(realpath "${1:?usage: build.sh DIRECTORY_OF_PROTOS}")
cd "$(dirname "$0")"

GOBIN=$PWD/bin go install tool

mkdir -p supervisorv1
PATH=$PWD/bin:$PATH protoc --proto_path "$protos" control.proto \
    --go_out=paths=source_relative:supervisorv1 \
    --go-grpc_out=paths=source_relative:supervisorv1

go build
