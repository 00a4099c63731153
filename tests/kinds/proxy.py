"""nginx with one pool of upstream connections for all gRPC clients, and another for JSON."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from availability.balancer import NGINX_ADDRESS
from availability.cluster import CLIENT_PORT, Machine
from availability.network import WORK, Host
from lib.common import run, running, wait_until

# Without TLS, nginx 1.22 cannot serve both versions of HTTP on one port.
JSON_PORT = 8080
JSON_UPSTREAM = "json"
GRPC_URL = f"http://{NGINX_ADDRESS}:{CLIENT_PORT}"
JSON_URL = f"http://{NGINX_ADDRESS}:{JSON_PORT}"
CONFIGURATION = f"""
daemon off;
master_process off;
pid nginx.pid;
error_log stderr warn;
events {{ worker_connections 1024; }}
http {{
    access_log off;
    client_body_temp_path nginx;
    fastcgi_temp_path nginx;
    proxy_temp_path nginx;
    scgi_temp_path nginx;
    uwsgi_temp_path nginx;
    keepalive_requests 1000000;
    client_body_timeout 1h;
    upstream grpc {{ include servers.conf; keepalive 16; }}
    upstream {JSON_UPSTREAM} {{ include servers.conf; keepalive 16; }}
    server {{
        listen {NGINX_ADDRESS}:{CLIENT_PORT} http2;
        grpc_read_timeout 1h;
        location / {{ grpc_pass grpc; }}
    }}
    server {{
        listen {NGINX_ADDRESS}:{JSON_PORT};
        proxy_http_version 1.1;
        proxy_set_header Connection "";
        proxy_buffering off;
        proxy_read_timeout 1h;
        location / {{ proxy_pass http://{JSON_UPSTREAM}; }}
    }}
}}
"""


@contextmanager
def nginx(machines: list[Machine], logs: Path) -> Iterator[None]:
    host, path = Host("nginx", NGINX_ADDRESS), WORK / "nginx.conf"
    # By default, nginx avoids a member for 10 s after an error, which would hide what a starting member sends.
    servers = [f"server {machine.address}:{CLIENT_PORT} max_fails=0;\n" for machine in machines]
    (WORK / "servers.conf").write_text("".join(servers))
    path.write_text(CONFIGURATION)
    with running(logs / "nginx.log", *host.enter, "nginx", "-p", WORK, "-c", path):
        wait_until("nginx to listen", lambda: run(*host.enter, "ss", "-Htln"))
        yield
