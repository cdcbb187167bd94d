"""Chooses what each host installs, so that one installation serves all trials of an experiment."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

from hierfl.config import Config
from hierfl.deploy.ssh.fleet import HostFleet
from hierfl.deploy.ssh.host_code import HostCode
from hierfl.deploy.ssh.inventory import HostInventory
from hierfl.deploy.ssh.package import InstallPackage
from hierfl.deploy.ssh.trials.layout import FOLDER_SUFFIX
from hierfl.deploy.ssh.trials.machine import MachineFacts
from hierfl.deploy.ssh.units import list_host_units
from hierfl.shipping.requirements import find_requirements, needs_torch


class TrialPackages:
    """Collects what the trials need on each host, and builds their package once."""

    def __init__(self) -> None:
        self._extras = defaultdict[str, set[str]](set)
        self._torch_hosts = set[str]()
        self._packages = dict[tuple[str, ...], InstallPackage]()  # by the user's requirements

    def add_needs(self, config: Config, inventory: HostInventory, code: HostCode) -> None:
        """Add the extras of hierfl that a trial needs, and PyTorch."""
        for host in inventory.hosts:
            roles = {unit.role for unit in list_host_units(config, host)}
            self._extras[host.name].update(find_requirements(config, roles, code.bundle).extras)
            if needs_torch(config, roles, code.files.values()):
                self._torch_hosts.add(host.name)

    def select_missing(
        self, fleet: HostFleet, facts: Mapping[str, MachineFacts]
    ) -> dict[str, InstallPackage]:
        """Return the package of each host of a trial that does not have it yet.

        Raises:
            ConfigError: if the user's requirements conflict with hierfl's.
        """
        names = [state.host.name for state in fleet.desired_states if state.installs_package]
        if not names:
            return {}
        if fleet.requirements not in self._packages:
            # The versions that a deployment has locked are left alone, too.
            file = fleet.versions_file
            fleet.versions_file = file.with_stem(file.stem + FOLDER_SUFFIX)
            package = fleet.lock_package()
            assert package is not None
            self._packages[fleet.requirements] = package
        packages = {
            name: self._packages[fleet.requirements].select_parts(
                tuple(sorted(self._extras[name])), name in self._torch_hosts
            )
            for name in names
        }
        return {
            name: package
            for name, package in packages.items()
            if facts[name].package_fingerprint != package.compute_fingerprint()
        }
