"""Builds the protobuf messages from the schema when this module is imported.

protoc could generate this module instead. But generated code refuses each protobuf that is older than its generator, or two major versions
newer, and other packages of the user may need such a version. gossip_pb2.pyi has the types."""

from pathlib import Path

from google.protobuf.descriptor_pb2 import FileDescriptorSet
from google.protobuf.descriptor_pool import Default
from google.protobuf.internal.enum_type_wrapper import EnumTypeWrapper
from google.protobuf.message_factory import GetMessageClass

(_schema,) = FileDescriptorSet.FromString(Path(__file__).with_name("gossip.binpb").read_bytes()).file
Default().AddSerializedFile(_schema.SerializeToString())
DESCRIPTOR = Default().FindFileByName(_schema.name)

for _name, _message in DESCRIPTOR.message_types_by_name.items():
    globals()[_name] = GetMessageClass(_message)
for _name, _enum in DESCRIPTOR.enum_types_by_name.items():
    globals()[_name] = EnumTypeWrapper(_enum)
    globals().update((value.name, value.number) for value in _enum.values)
