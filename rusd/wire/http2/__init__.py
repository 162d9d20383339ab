"""The server side of HTTP/2 (RFC 9113).

`connection` parses the client's frames, and `calls` tracks each call from request to completion.
They use:

* `frames`, `hpack`, `messages`, `responses`: encoding and decoding of frames, headers and bodies;
* `router`: maps request headers to a gRPC method;
* `streams`: stream states;
* `inbound_flow`, `outbound_flow`, `windows`: flow control in both directions;
* `backpressure`: delays calls while the client does not read its responses;
* `control`: SETTINGS, PING and GOAWAY;
* `http_exchange`: plain (non-gRPC) HTTP requests over HTTP/2.
"""
