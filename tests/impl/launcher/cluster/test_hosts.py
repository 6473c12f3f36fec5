"""The faults of the test hosts are what they claim to be: other tests would pass on links that were never cut."""

import pytest

from tests.impl.launcher.cluster.hosts import Cluster, Host

pytestmark = [pytest.mark.processes, pytest.mark.long]

ECHO = """
import socket, socketserver
class Echo(socketserver.StreamRequestHandler):
    def handle(self): self.wfile.write(self.rfile.readline())
server = socketserver.ThreadingTCPServer(("", 7), Echo)
print("ready")
server.serve_forever()
"""
ASK = """
import socket, sys
try:
    with socket.create_connection((sys.argv[1], 7), float(sys.argv[3])) as connection:
        connection.sendall(bytes(int(sys.argv[2])) + b"\\n")
        print(len(connection.makefile("rb").readline()) - 1)
except OSError as error:
    print(type(error).__name__)
"""


def test_each_fault_cuts_its_links_only_and_heals(cluster: Cluster) -> None:
    h0, h1, h2 = cluster.hosts
    (cluster.folder / "echo.py").write_text(ECHO)
    (cluster.folder / "ask.py").write_text(ASK)
    echo = h1.start("python -S echo.py")
    cluster.until(lambda: "ready" in echo.output, "the server listens")

    def ask(host: Host, size: int = 1, seconds: float = 30) -> str:
        return host.run(f"python -IS ask.py h1 {size} {seconds}").strip()

    cluster.cut(h0, h1, one_way=True)
    assert (ask(h0, seconds=0.3), ask(h2)) == ("TimeoutError", "1")
    cluster.heal()
    cluster.cut(h0, h1, how="reject")
    assert ask(h0) == "ConnectionRefusedError"
    cluster.heal()
    cluster.cut(h0, h1, how="large")
    assert (ask(h0), ask(h0, 1000, seconds=0.3)) == ("1", "TimeoutError")
    cluster.heal()
    assert ask(h0, 1000) == "1000"
    cluster.link(h0, up=False)
    assert ask(h0, seconds=0.3) in ("TimeoutError", "OSError")
    assert (h2.run("hostname"), h2.run("ip route show default")) == ("h2\n", "")
    h1.close()
    assert echo.code == -9
