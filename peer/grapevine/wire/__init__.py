"""The protobuf messages of proto/grapevine/v1/gossip.proto. proto/generate.sh generates gossip.binpb and gossip_pb2.pyi; do not edit them.

They contain no service methods. `grapevine.transport.grpc` registers these itself, because it sends vectors as raw bytes."""
