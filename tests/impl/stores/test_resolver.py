"""A name server that is slow or silent neither fails a script's lookups nor holds up the store."""

import subprocess
import sys

import pytest

from coxless.stores.resolver import needs_dns

IN_A_NAMESPACE = r"""
import fcntl, os, socket, struct, subprocess, sys, threading
from datetime import timedelta

with socket.socket() as handle:
    fcntl.ioctl(handle, 0x8914, struct.pack("16sH22x", b"lo", 0x41))  # SIOCSIFFLAGS: up
with open("resolv.conf", "w") as file:
    file.write("nameserver 127.0.0.1\n")
subprocess.run(["mount", "--bind", "resolv.conf", "/etc/resolv.conf"], check=True)
os.environ.pop("RES_OPTIONS", None)
server, reverse, delay = socket.socket(type=socket.SOCK_DGRAM), [], 0
server.bind(("127.0.0.1", 53))

def serve():
    while True:
        query, sender = server.recvfrom(512)
        question = query[12 : query.index(b"\0", 12) + 5]
        if b"arpa" in question:
            reverse.append(question)
            continue
        record = (b"\xc0\x0c\0\1\0\1" + struct.pack("!IH4B", 1, 4, 127, 0, 0, 1)) * question.endswith(b"\0\1\0\1")
        answer = query[:2] + struct.pack("!5H", 0x8180, 1, bool(record), 0, 0) + question + record
        threading.Timer(delay, server.sendto, [answer, sender]).start()

threading.Thread(target=serve, daemon=True).start()

import coxless
from coxless.launcher.rank_process import whole_environment
from coxless.stores.connect import connect
from coxless.stores.server import start_server
from coxless.stores.torch_stores import address, fresh_clone

with start_server("store.example") as store:
    for host in ("store.example", "127.0.0.1"):
        assert address(fresh_clone(connect(f"{host}:{store.port}"))) == f"{host}:{store.port}"
    delay = 1.2
    connect(f"store.example:{store.port}", timeout=timedelta(seconds=30)).set("key", "value")
print(len(reverse), socket.gethostbyname("data.example"), flush=True)
lookup = "import socket; print(socket.gethostbyname('data.example'))"
subprocess.run([sys.executable, "-c", lookup], env=whole_environment({}))
"""


def test_an_address_and_a_name_in_the_hosts_file_need_no_name_server():
    assert not any(map(needs_dns, ["10.1.2.3", "::1", "localhost"]))


@pytest.mark.processes
def test_the_store_asks_for_no_names_of_peers_and_a_rank_waits_for_a_slow_answer(tmp_path):
    if subprocess.run(["unshare", "--mount", "--net", "true"], check=False).returncode:
        pytest.skip("no network namespace can be made here")
    command = ["unshare", "--mount", "--net", sys.executable, "-c", IN_A_NAMESPACE]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert ended.returncode == 0, ended.stderr
    reverse_lookups, *found = ended.stdout.split()
    assert found == ["127.0.0.1", "127.0.0.1"], ended.stderr
    assert reverse_lookups == "0"
