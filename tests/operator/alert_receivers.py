"""An SMTP server and a webhook on loopback, which record the alerts that they accept."""

import base64
import email
import email.policy
import json
import socket
import socketserver
import ssl
import threading
from email.message import EmailMessage
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from framework import wait_until

USER = "kodiak@example.com"
PASSWORD = "the-password"


class MailServer(socketserver.ThreadingTCPServer):
    """Requires a login. `encryption` is a value of `alerts.mail.encryption`."""

    daemon_threads = True

    def __init__(self, encryption: str = "none", certificate: Path | None = None) -> None:
        super().__init__(("127.0.0.1", 0), MailSession)
        self.port = self.server_address[1]
        self.encryption = encryption
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        if certificate:
            self.tls.load_cert_chain(certificate, certificate.with_suffix(".key"))
        self.mails: list[EmailMessage] = []
        self.recipients: list[str] = []
        #: For each attempt to log in, whether its connection was encrypted.
        self.logins: list[bool] = []
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def handle_error(self, *_: object) -> None:
        """A client that rejects the certificate breaks the connection."""


class MailSession(socketserver.StreamRequestHandler):
    server: MailServer

    def handle(self) -> None:
        if self.server.encryption == "tls":
            self.encrypt()
        self.reply("220 ready")
        while line := self.rfile.readline().decode().strip():
            match line.split():
                case ["EHLO", _]:
                    offer = self.server.encryption == "starttls" and not self.is_encrypted()
                    self.reply("250-hello\r\n" + "250-STARTTLS\r\n" * offer + "250 AUTH PLAIN")
                case ["STARTTLS"]:
                    self.reply("220 go on")
                    self.encrypt()
                case ["AUTH", "PLAIN", login]:
                    self.server.logins.append(self.is_encrypted())
                    is_right = base64.b64decode(login).decode() == f"\0{USER}\0{PASSWORD}"
                    self.reply("235 welcome" if is_right else "535 wrong password")
                case ["RCPT", recipient]:
                    self.server.recipients.append(recipient.removeprefix("TO:").strip("<>"))
                    self.reply("250 ok")
                case ["DATA"]:
                    self.reply("354 go on")
                    lines = [line.removeprefix(b".") for line in iter(self.rfile.readline, b".\r\n")]
                    self.server.mails.append(email.message_from_bytes(b"".join(lines), policy=email.policy.default))
                    self.reply("250 queued")
                case _:
                    self.reply("250 ok")

    def is_encrypted(self) -> bool:
        return isinstance(self.request, ssl.SSLSocket)

    def encrypt(self) -> None:
        self.request: socket.socket = self.server.tls.wrap_socket(self.request, server_side=True)
        self.rfile = self.request.makefile("rb")

    def reply(self, text: str) -> None:
        self.request.sendall(f"{text}\r\n".encode())


class Webhook(ThreadingHTTPServer):
    """Responds with `status`, except to the nodes in `refused`."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), WebhookRequest)
        self.url = f"http://127.0.0.1:{self.server_port}/secret-path"
        self.status = 200
        self.refused: set[str] = set()
        self.alerts: list[Any] = []
        self.authorizations: set[str] = set()
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def history(self, code: str, subject: str = "") -> list[str]:
        """`began` or `ended` for each alert about the findings whose message has `subject`."""
        findings = [finding for alert in list(self.alerts) for finding in alert["findings"]]
        return [it["state"] for it in findings if it["code"] == code and subject in it["message"]]

    def wait_for(self, code: str, subject: str, *states: str) -> None:
        what = f"the alerts about {code} {subject} are {states}"
        wait_until(what, lambda: self.alerts, 120, accept=lambda _: len(self.history(code, subject)) >= len(states))
        assert self.history(code, subject) == list(states), self.alerts


class WebhookRequest(BaseHTTPRequestHandler):
    server: Webhook

    def do_POST(self) -> None:
        alert = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        status = 503 if alert["node"] in self.server.refused else self.server.status
        self.server.authorizations.add(self.headers.get("Authorization", ""))
        if status == 200:
            self.server.alerts.append(alert)
        self.send_response(status)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass
