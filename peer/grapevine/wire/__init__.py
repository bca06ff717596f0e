"""Wire formats: the protobuf messages of proto/grapevine/v1/, and the compression of vectors (bf16, fp16, int8, top-k).

proto/generate.sh generates the .binpb files and gossip_pb2.pyi; do not edit them. They contain no service methods.
`grapevine.transport.grpc` registers these itself, because it sends vectors as raw bytes.

The synchronous engines use named tuples, which protobuf.py converts; a test compares them with the schema. Tensors follow as raw bytes.
Requests of a script to its daemon are JSON.
"""
