"""The base of effectlog's small HTTP servers."""

from http.server import ThreadingHTTPServer
from socketserver import TCPServer


class PromptServer(ThreadingHTTPServer):
    """A server that doesn't look up its host's name, which takes half a minute on some Macs."""

    def server_bind(self) -> None:
        TCPServer.server_bind(self)
        self.server_name, self.server_port = str(self.server_address[0]), self.server_address[1]
