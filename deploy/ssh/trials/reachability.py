"""Checks before a trial that each child's machine reaches the address of its parent.

A wrong address or a firewall would otherwise show only when the nodes give up waiting. So a small
program first listens at each parent's address, and each child's host connects to that address.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping

from hierfl.config import Config
from hierfl.config.reach import EdgeReach
from hierfl.deploy.ssh.trials.machine import TrialMachine
from hierfl.errors import RunFailed
from hierfl.units import join_names


class ReachabilityCheck:
    """The check for one trial: call `listen` on all hosts, and then `connect`.

    Args:
        config: the configuration, in which each parent has an address.
        machines: the name of each node's host.

    Attributes:
        routes: the child's host, the parent and its address, for each connection. Empty if there is
            one host, or a proxy makes the connections.
        forwarded: the addresses that their parents' machines do not have, as behind a router.
    """

    def __init__(self, config: Config, machines: Mapping[str, str]) -> None:
        self._config = config
        self._machines = machines
        self._token = secrets.token_hex(8)
        self._children: dict[tuple[str, str, str], list[str]] = {}
        reach = EdgeReach(config)
        if config.proxy is None and len({*machines.values()}) > 1:
            for parent, children in config.tree.children.items():
                for child in (*children, *reach.list_guests(parent)):
                    if parent in machines and child in machines:
                        route = (machines[child], parent, config.address_of(parent))
                        self._children.setdefault(route, []).append(child)
        self.routes = frozenset(self._children)
        self.forwarded = set[str]()

    def listen(self, machine: TrialMachine) -> None:
        """Listen at the addresses of a host's parents until its nodes start.

        Raises:
            RunFailed: if an address cannot be used.
        """
        host = machine.host.name
        parents = {
            address: parent for _, parent, address in self.routes if self._machines[parent] == host
        }
        if not parents:
            return
        lines = machine.probe_ports("listen", self._token, sorted(parents))
        self.forwarded.update(lines["forwarded"])
        if lines["failed"]:
            address, _, reason = lines["failed"][0].partition(" ")
            raise RunFailed(
                f"{parents[address]} cannot listen at {address}: {reason}",
                f"Set another {self._config.tree.key_of(parents[address])}.address.",
            )

    def connect(self, machine: TrialMachine) -> None:
        """Connect from a host to the parents of its nodes.

        Raises:
            RunFailed: if a parent does not answer.
        """
        host = machine.host.name
        parents = {
            address: parent for child_host, parent, address in self.routes if child_host == host
        }
        if not parents:
            return
        if failed := machine.probe_ports("connect", self._token, sorted(parents))["failed"]:
            address, _, reason = failed[0].partition(" ")
            parent = parents[address]
            raise RunFailed(
                f"{join_names(self._children[host, parent, address])} cannot reach {parent} on "
                f"{self._machines[parent]} at {address}: {reason}",
                f"Set {self._config.tree.key_of(parent)}.address to an address that {host} "
                "reaches, such as the\npublic one of a rented machine, and open its port in the "
                "firewall.\nAn address needs `security: {certs: certs}`, which need not exist.",
            )
