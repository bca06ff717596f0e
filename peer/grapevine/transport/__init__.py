"""Point-to-point links between peers, for tensors and control messages: gRPC with mutual TLS, or shared memory on one host.

README.md in this folder describes the package.

- The peer with the lower id opens a connection. If this fails for 2 s, the other peer tries. If neither can, they use a tunnel
  (forwarding/).
- Control messages have their own stream, so they do not wait for a whole vector. They do wait for the bytes in the buffers of the
  connection, on a slow link for seconds. Between hosts, they are compressed (deflate.py).
- A BEGIN message announces an exchange. It tells a slow link from a silent neighbour, long before the first frame is complete. It also
  has the header of a slice. If the two ends disagree on the slice, the link discards the vectors, and stays open.
- The vote that confirms an exchange contains the weight of the edge. If the ends differ, both use the smaller weight in a non-blocking
  exchange, and drop any other.
- Servers check the client's certificate in each call, and clients pin that of the server (pinning.py).
"""

import os

# By default, gRPC prints messages to standard error, for instance about clients without a valid certificate. This variable switches them
# off, because Grapevine logs these events itself. gRPC reads the variable when it is imported, and only this package imports gRPC.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")
