"""Many logins over a jump host, whose sshd lets in only some at a time."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from hierfl.deploy.ssh import ssh
from hierfl.deploy.ssh.inventory import InventoryHost
from hierfl.deploy.ssh.ssh import RemoteShell
from hierfl.errors import RunFailed
from tests.support.machines.ports import reserve_ports
from tests.support.waiting.events import wait_until

SSHD = shutil.which("sshd", path="/usr/sbin:/usr/local/sbin")
HOSTS = 12

pytestmark = pytest.mark.skipif(SSHD is None or os.geteuid() != 0, reason="needs sshd and root")


@pytest.fixture
def ssh_config(tmp_path: Path) -> Iterator[Path]:
    """An sshd that lets in 3 at a time; `host` is reached over `jump`; both are this machine."""
    key = tmp_path / "key"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    (port,) = reserve_ports(1)
    Path("/run/sshd").mkdir(mode=0o755, exist_ok=True)
    (tmp_path / "sshd_config").write_text(
        f"ListenAddress 127.0.0.1:{port}\nHostKey {key}\nAuthorizedKeysFile {key}.pub\n"
        "PidFile none\nUsePAM no\nStrictModes no\nMaxStartups 3\n"
    )
    (tmp_path / "known_hosts").write_text(f"* {(tmp_path / 'key.pub').read_text()}")
    config = tmp_path / "ssh_config"
    config.write_text(
        f"Host *\n  HostName 127.0.0.1\n  Port {port}\n  User root\n  IdentityFile {key}\n"
        f"  UserKnownHostsFile {tmp_path / 'known_hosts'}\nHost host\n  ProxyJump jump\n"
    )
    log = tmp_path / "sshd.log"
    with subprocess.Popen([str(SSHD), "-D", "-E", log, "-f", tmp_path / "sshd_config"]) as server:
        wait_until(lambda: log.exists() and "listening" in log.read_text())
        yield config
        server.terminate()


@pytest.mark.slow
def test_a_jump_host_lets_in_all_after_a_while(
    ssh_config: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ssh, "RETRY_DELAYS_S", (0.2,) * 40)
    remotes = [
        RemoteShell(InventoryHost(name="host", nodes=("pi",)), ssh_config) for _ in range(HOSTS)
    ]
    with ThreadPoolExecutor(HOSTS) as pool:
        answers = pool.map(lambda remote: remote.run_as_root("cat", b"here"), remotes)
        assert [*answers] == ["here"] * HOSTS
    assert "MaxStartups" in (tmp_path / "sshd.log").read_text()  # it has turned some away


def test_a_refused_login_is_not_tried_again(ssh_config: Path, tmp_path: Path) -> None:
    (tmp_path / "key.pub").write_text("")
    with pytest.raises(RunFailed, match="Permission denied"):
        RemoteShell(InventoryHost(name="jump", nodes=("pi",)), ssh_config).run_as_root("true")
