"""The HTTP server of a peer: its web page, the data of the page, and the Prometheus endpoint. It runs on the event loop of the peer."""
