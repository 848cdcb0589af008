"""A network namespace whose loopback traffic can be delayed while connections stay open."""

import contextlib
import os
import socket
import statistics
import subprocess
import sys
import time

from servers import ROOT, WORK_DIR, run

IN_NAMESPACE = "STRAUM_BENCH_IN_NAMESPACE"
ONE_WAY_DELAY_US = 500
RULE = "pref 1 iif lo lookup 1"


def enter_namespace():
    """Runs this script again in a new network namespace."""
    unshare = ["unshare", "--net"] + (["--map-current-user", "--keep-caps"] if os.geteuid() else [])
    try:
        run([*unshare, "ip", "tuntap", "add", "mode", "tun"])
    except (OSError, RuntimeError) as error:
        sys.exit(f"cannot create a TUN device in a network namespace ({error}); run as root, or use --loopback-only")
    run(["cc", "-O2", "-o", WORK_DIR / "delay", ROOT / "bench/delay.c"])
    sys.stdout.flush()
    os.execvpe("unshare", [*unshare, sys.executable, *sys.argv], {**os.environ, IN_NAMESPACE: "1"})


@contextlib.contextmanager
def delay_device():
    """Sets up the namespace, with a route through bench/delay.c that no rule selects yet."""
    with subprocess.Popen([WORK_DIR / "delay", "delay", str(ONE_WAY_DELAY_US)]) as process:
        try:
            while process.poll() is None and "delay" not in dict(socket.if_nameindex()).values():
                time.sleep(0.01)
            for setting in ("route_localnet", "accept_local"):
                with open(f"/proc/sys/net/ipv4/conf/delay/{setting}", "w", encoding="utf-8") as file:
                    file.write("1")
            run("ip link set lo up")
            run("ip link set delay up mtu 65535 txqueuelen 10000")
            run("ip route add 127.0.0.1 dev delay src 127.0.0.1 table 1")
            run("ip rule add pref 2 lookup local")
            run("ip rule delete pref 0")
            yield
        finally:
            process.kill()


@contextlib.contextmanager
def delayed():
    """Adds 1 ms to every round trip between two processes."""
    run(f"ip rule add {RULE}")
    try:
        yield
    finally:
        run(f"ip rule delete {RULE}")


def round_trip_ms():
    """Measures the median round trip of a TCP connection."""
    times = []
    with socket.create_server(("127.0.0.1", 0)) as listener:
        with socket.create_connection(listener.getsockname(), 5) as client, listener.accept()[0] as server:
            for _ in range(200):
                started_at = time.monotonic()
                client.send(b"x")
                server.send(server.recv(1))
                client.recv(1)
                times.append(time.monotonic() - started_at)
    return statistics.median(times) * 1000
