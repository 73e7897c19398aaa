"""food's own servers for HTTP/1 (http1*.py, websocket.py) and HTTP/2 (http2*.py, frames.py, header_blocks.py).

They pass gRPC calls (grpc_calls.py) and JSON calls (json_api.py) to ../api.py, and serve the monitoring endpoints
(http_endpoints.py).
"""
