#!/usr/bin/env python3
"""Stands in for a function at https://127.0.1.43:8443: it answers with the header `authorization` that it got, and checks nothing.

  function.py CERTIFICATE KEY
"""
import http.server
import ssl
import sys


class Function(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"{self.headers['authorization']}\n".encode())


class Server(http.server.ThreadingHTTPServer):
    def server_bind(self):
        # HTTPServer's own would ask the DNS for the name of the address.
        http.server.socketserver.TCPServer.server_bind(self)


if len(sys.argv) != 3:
    sys.exit(__doc__)
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(*sys.argv[1:])
server = Server(("127.0.1.43", 8443), Function)
server.socket = tls.wrap_socket(server.socket, server_side=True)
server.serve_forever()
