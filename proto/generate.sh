#!/bin/sh
# Generates gossip.binpb (the schema, which gossip_pb2.py reads) and gossip_pb2.pyi (its types) from gossip.proto. They contain the messages
# only; peer/grapevine/transport/grpc.py registers the methods of the service itself.
# Also generates engines.binpb, the schema of the synchronous engines, which protobuf.py reads.
#
# usage: proto/generate.sh [FOLDER]
#   FOLDER   where to write the files, by default peer/grapevine/wire
#   PYTHON   (environment variable) a Python interpreter with grpcio-tools and mypy-protobuf, by default python3
set -eu
here=$(cd "$(dirname "$0")" && pwd)
out=${1:-$here/../peer/grapevine/wire}
python=${PYTHON:-python3}
bin=$(dirname "$("$python" -c 'import sys; print(sys.executable)')")
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
mkdir -p "$out"
"$python" -m grpc_tools.protoc -I "$here" --plugin=protoc-gen-mypy="$bin/protoc-gen-mypy" \
  --descriptor_set_out="$scratch/gossip.binpb" --mypy_out="$scratch" "$here/grapevine/v1/gossip.proto"
"$python" -m grpc_tools.protoc -I "$here" --include_imports --descriptor_set_out="$scratch/engines.binpb" \
  "$here/grapevine/v1/shared_calls.proto" "$here/grapevine/v1/shared_batches.proto"
cp "$scratch/gossip.binpb" "$scratch/engines.binpb" "$scratch/grapevine/v1/gossip_pb2.pyi" "$out/"
