"""food's own servers for HTTP/1 (http1*.py) and HTTP/2 (http2*.py, frames.py, header_blocks.py).

They take gRPC (grpc_calls.py), JSON (json_api.py) and the pages (http_endpoints.py) to ../api.py.
"""
