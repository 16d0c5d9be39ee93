"""nginx serving files with sendfile: the practical limit for GET. It checks no signature and no checksum."""

import getpass
import grp
import os
import secrets
import shutil
from pathlib import Path
from typing import Any

import certificates
import install
from daemons import Daemons, answers, free_ports

CONFIG = """
daemon off;
{user}
worker_processes {workers};
pid nginx.pid;
error_log stderr crit;
events {{}}
http {{
    access_log off;
    ssl_protocols TLSv1.3;
    sendfile on;
    tcp_nopush on;
    keepalive_requests 1000000000;
    client_max_body_size 0;
    client_body_temp_path temp;
    proxy_temp_path temp;
    fastcgi_temp_path temp;
    uwsgi_temp_path temp;
    scgi_temp_path temp;
    server {{
        listen 127.0.0.1:{port} reuseport {ssl};
        {certificate}
        location / {{ return 404; }}
        # The client creates its bucket here, and then uploads the files by WebDAV. Uploads are not measured.
        location = /{secret}/kodiak-bench {{ return 200; }}
        location /{secret}/ {{
            alias {folder}/data/;
            dav_methods PUT;
            create_full_put_path on;
        }}
    }}
}}
"""


class Nginx:
    name = "nginx"
    synced = "GET only"
    api = "s3"
    program: str

    def install(self) -> str:
        install.packages("nginx")
        self.program = shutil.which("nginx") or "/usr/sbin/nginx"
        return str(install.output_of("sh", "-c", '"$0" -v 2>&1', self.program)).rpartition("/")[2]

    def start(self, daemons: Daemons, folder: Path) -> dict[str, Any]:
        return self.start_server(daemons, folder, None)

    def start_https(self, daemons: Daemons, folder: Path) -> dict[str, Any]:
        return self.start_server(daemons, folder, certificates.issue(folder / "certs"))

    def start_server(self, daemons: Daemons, folder: Path, tls: certificates.Certificate | None) -> dict[str, Any]:
        (port,) = free_ports(1)
        # Stands in for credentials: other local users cannot upload without knowing the path.
        secret = secrets.token_hex(12)
        (folder / "data").mkdir()
        # Started by root, workers would run as `nobody` and could not enter the private folder.
        user = "" if os.geteuid() else f"user {getpass.getuser()} {grp.getgrgid(os.getegid()).gr_name};"
        certificate = tls and f"ssl_certificate {tls.certificate}; ssl_certificate_key {tls.key};"
        config = folder / "nginx.conf"
        config.touch(mode=0o600)
        config.write_text(CONFIG.format(folder=folder, user=user, workers=len(os.sched_getaffinity(0)), port=port,
                                        secret=secret, ssl="ssl" if tls else "", certificate=certificate or ""))
        daemons.start("nginx", self.program, "-p", folder, "-c", config, "-e", "stderr")
        url = f"{'https' if tls else 'http'}://127.0.0.1:{port}"
        daemons.wait("response", answers(url, tls and tls.ca_file))
        s3 = {"url": f"{url}/{secret}", "access_key": secrets.token_hex(10), "secret_key": secrets.token_hex(20)}
        return {"s3": s3, "ca_file": tls and str(tls.ca_file)}
