"""Connects peers, and transfers vectors and control messages between them. README.md in this folder describes the package."""

import os

# By default, gRPC prints messages to standard error, for instance about clients without a valid certificate. This variable switches them
# off, because Grapevine logs these events itself. gRPC reads the variable when it is imported, and only this package imports gRPC.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")
