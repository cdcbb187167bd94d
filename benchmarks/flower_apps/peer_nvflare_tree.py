"""The tree of `peer_trees.py` with NVFlare: a server, relays, and clients below them.

python peer_nvflare_tree.py RELAYS CLIENTS ROUNDS RESULTS FOLDER    (with NVFlare's Python)

CLIENTS is the number of clients of each relay. All are processes on this machine; a job starts one
more at each client.
"""

import os
import subprocess
import sys
import time
from pathlib import Path

from nvflare.fuel.flare_api.flare_api import new_secure_session
from nvflare.job_config.api import FedJob
from peer_nvflare import Echo, Trips, set_interval

LIMIT_S = 1200


def main(relays: int, clients: int, rounds: int, results: str, folder: Path) -> None:
    """Start the tree, and run a job."""
    groups = range(1, relays + 1)
    names = [f"C{relay}{client}" for relay in groups for client in range(1, clients + 1)]
    shape = ["-d", "1", "-w", str(relays), "-c", str(clients), "-m", "1000", "--lcp_only"]
    provision = [sys.executable, "-m", "nvflare.lighter.tree_prov", "-r", str(folder), "-p", "tree"]
    subprocess.run([*provision, *shape], check=True, stdout=subprocess.DEVNULL)
    kits = folder / "tree" / "prod_00"
    nodes = ["server", *(f"R{relay}" for relay in groups), *names]
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    started = time.monotonic()
    processes = []
    for node in nodes:
        command = ["bash", str(kits / node / "startup" / "sub_start.sh"), "--once"]
        log = (folder / f"{node}.log").open("w")
        processes.append(subprocess.Popen(command, stdout=log, stderr=log, env=environment))
    try:
        session = connected(kits / "admin@nvidia.com", len(names))
        job = FedJob(name="trips", min_clients=len(names))
        job.to_server(Trips(rounds, results, clients=len(names)))
        job.to_clients(Echo(), tasks=["trip"])
        job.export_job(str(folder))
        set_interval(folder / "trips")
        session.submit_job(str(folder / "trips"))
        while not Path(results).exists():
            time.sleep(1)
            if time.monotonic() - started > LIMIT_S:
                raise SystemExit("the job does not end")
    finally:
        for process in processes:
            process.kill()
    os._exit(0)  # threads of the session would go on


def connected(kit: Path, clients: int):
    """Return a session with the server, once all clients are connected."""
    deadline = time.monotonic() + LIMIT_S
    session = None
    while time.monotonic() < deadline:
        try:
            session = session or new_secure_session("admin@nvidia.com", str(kit))
            if len(session.get_system_info().client_info) == clients:
                return session
        except Exception:
            session = None
        time.sleep(0.5)
    raise SystemExit("not all clients are connected")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:4]), sys.argv[4], Path(sys.argv[5]))
