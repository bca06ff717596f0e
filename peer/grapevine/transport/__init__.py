"""Point-to-point links between peers, for tensors and control messages: gRPC with mutual TLS, or shared memory on one host.

README.md in this folder describes the package.
"""

import os

# By default, gRPC prints messages to standard error, for instance about clients without a valid certificate. This variable switches them
# off, because Grapevine logs these events itself. gRPC reads the variable when it is imported, and only this package imports gRPC.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")
