"""Checks the ports for Redis's and memcached's clients."""

import socket
import ssl

from host import PATIENCE_S, until

# For each port, a write and its reply.
WRITES = {6379: (b"SET port open\r\n", b"+OK\r\n"), 11211: (b"set port 0 0 4\r\nopen\r\n", b"STORED\r\n")}


def _ask(address, request, tls=None, name=None):
    """Returns the first line of the reply, or None while the node's certificate lacks the name."""
    with socket.create_connection(address, PATIENCE_S) as plain:
        try:
            stream = tls.wrap_socket(plain, server_hostname=name) if tls else plain
        except ssl.SSLCertVerificationError:
            return None
        with stream, stream.makefile("rb") as replies:
            stream.sendall(request)
            return replies.readline()


def check_only_credentials_open_both_ports(host, name, credentials):
    """`name` is the one that clients expect in the certificate, and `credentials` a directory."""
    stranger = ssl.create_default_context(cafile=credentials / "ca.crt")
    owner = ssl.create_default_context(cafile=credentials / "ca.crt")
    owner.load_cert_chain(credentials / "tls.crt", credentials / "tls.key")

    for port, (write, success) in WRITES.items():
        for tls in [owner, stranger, None]:
            reply = until(f"{name}:{port} answers", lambda port=port, write=write, tls=tls: _ask((host, port), write, tls, name))
            assert reply.startswith(success if tls is owner else (b"-NOAUTH", b"CLIENT_ERROR UNAUTHENTICATED")), reply
