"""`hierfl doctor`: which checks are made for which nodes."""

from __future__ import annotations

import os
from collections.abc import Generator, Iterator, Sequence
from dataclasses import replace
from importlib.util import find_spec

from hierfl.apps.app import fingerprint_app, read_topology_app
from hierfl.config import CLOUD, Config
from hierfl.config.addresses import split_address
from hierfl.config.hosts import list_process_nodes
from hierfl.config.reach import EdgeReach
from hierfl.deploy.doctor import flower, network, tls
from hierfl.deploy.doctor.capacity import check_capacity
from hierfl.deploy.doctor.finding import (
    DoctorFinding,
    make_failure,
    make_failure_from_error,
    make_ok,
    make_warning,
)
from hierfl.deploy.doctor.machine import check_machine_risks, locate_state_folder
from hierfl.deploy.doctor.versions import (
    check_extras,
    check_versions,
)
from hierfl.deploy.launcher.local import group_devices_into_processes
from hierfl.errors import ConfigError, format_pip_command
from hierfl.process.ports import PortReservations
from hierfl.process.resources import read_available_memory, read_total_memory
from hierfl.units import format_count


def run_doctor(config: Config, node: str | None) -> int:
    """Run all checks on this machine and print them; return the exit code.

    Args:
        config: the resolved configuration.
        node: the node that will run here, or a process of `hosts`; None: all nodes that can.

    Raises:
        ConfigError: if there is no such node or no such model.
    """
    if node not in (None, CLOUD, *config.hosts):
        # Called for its error: it raises ConfigError if there is no such node.
        config.tree.parent_of(str(node))
    severities = []
    lines = set()
    for finding in run_checks(config, node):
        if (line := finding.format_line()) not in lines:  # the devices of a process share an edge
            print(line, flush=True)
            lines.add(line)
            severities.append(finding.severity)
    failures = severities.count("failure")
    warnings = severities.count("warning")
    print(f"{format_count(failures, 'failure')}, {format_count(warnings, 'warning')}")
    return 1 if failures else 0


def run_checks(config: Config, node: str | None) -> Iterator[DoctorFinding]:
    """Yield the findings of all checks for one node or process, or for all nodes (None)."""
    yield from check_versions()
    nodes = _list_local_nodes(config) if node is None else list_process_nodes(config, node)
    role_by_node = config.tree.roles
    roles = {role_by_node[name] for name in nodes}
    yield from check_extras(config, roles)
    yield from check_machine_risks(locate_state_folder(config, roles))
    yield flower.check_flower_version()
    yield flower.check_flower_behaviour(is_needed=config.app is not None)
    model = ""
    common = ""
    if config.app is not None:
        common = yield from check_flower_app(config)
    else:
        model = yield from _check_workload(config, node)
        # The parents that listen here share this machine with the node.
        neighbours = {name: role_by_node[name] for name in _list_local_parents(config)}
        if node is not None and neighbours.keys() - {node}:
            yield check_capacity(neighbours | {node: role_by_node[nodes[0]]}, read_total_memory())
    yield from filter(
        None,
        (
            network.check_proxy_variables(os.environ),
            network.check_proxy_url(config),
            tls.check_revocation_list(config),
        ),
    )
    if node is None:
        yield from _check_whole_tree(config)
    else:
        for name in nodes:
            yield from _check_node(config, name, model, common)
        yield from _check_other_edges(config, nodes, model, common)


def _check_workload(config: Config, node: str | None) -> Generator[DoctorFinding, None, str]:
    """Check data, disk space and memory; return the fingerprint of the model, or ""."""
    nodes = _list_local_nodes(config) if node is None else list_process_nodes(config, node)
    if {config.tree.roles[name] for name in nodes} == {"edge"} and find_spec("torch") is None:
        yield make_ok("torch", "is not needed by an edge; without it, no model's size is checked")
        return ""
    try:
        # Imported here, so that a broken PyTorch becomes a finding instead of a traceback.
        from hierfl.deploy.doctor import workload
    except (ImportError, OSError) as error:
        remedy = format_pip_command("--force-reinstall", "torch")
        yield make_failure("torch", f"cannot be imported: {error}.", remedy)
        return ""
    if node is None and (hosts := group_devices_into_processes(config, read_available_memory()[0])):
        config = config.model_copy(update={"hosts": hosts})  # as `hierfl run` does
    return (yield from workload.check_workload(config, nodes))


def _check_node(config: Config, node: str, model: str, common: str) -> Iterator[DoctorFinding]:
    """Check the network, the certificate and the parent of one node."""
    listeners = _get_listen_addresses(config)
    parent = None if node == CLOUD else config.tree.parent_of(node)
    for listener in (node, parent):
        if listener in listeners and (listener == node or not network.find_proxy(config, listener)):
            host, _ = split_address(listeners[listener][1])
            name_finding = network.check_host_name(host, listens=listener == node)
            if name_finding is not None:
                yield name_finding
    if node in listeners:
        yield network.check_port(node, *listeners[node])
    certificate_finding = tls.check_certificate(config, node)
    yield certificate_finding
    if certificate_finding.severity == "failure":
        return  # the remaining checks need the certificate
    if parent:
        yield from tls.check_admission(config, node, model, common=common)
    else:
        yield tls.check_clock(config, node)


def _check_other_edges(
    config: Config, nodes: Sequence[str], model: str, common: str
) -> Iterator[DoctorFinding]:
    """Check the edges to which the devices of one process may move, each with one device.

    A device runs without its fallbacks, so with `failover` their failures are warnings.
    """
    reach = EdgeReach(config)
    device_by_edge = {
        edge: node
        for node in nodes
        if config.tree.roles[node] == "device"
        and tls.check_certificate(config, node).severity != "failure"
        for edge in reach.list_edges(node)[1:]
    }
    for edge, device in device_by_edge.items():
        for finding in tls.check_admission(config, device, model, edge, common):
            if finding.severity == "failure" and config.failover is not None:
                text = f"{finding.text} So {device} cannot fail over to {edge}."
                yield replace(finding, severity="warning", text=text)
            else:
                yield finding


def _check_whole_tree(config: Config) -> Iterator[DoctorFinding]:
    """Check all addresses, and the certificates that are on this machine."""
    seen = set()
    ports = PortReservations()
    for listener, (key, address) in _get_listen_addresses(config).items():
        host, number = split_address(address)
        is_local = network.is_local_host(host)
        proxy = None if is_local else network.find_proxy(config, listener)
        is_resolved_elsewhere = host in seen or proxy is not None
        name_finding = (
            None if is_resolved_elsewhere else network.check_host_name(host, listens=is_local)
        )
        seen.add(host)
        if name_finding is not None:
            yield name_finding
        if name_finding is not None and name_finding.severity == "failure":
            continue
        if not is_local:
            yield network.check_connectivity(listener, key, address, proxy)
        elif number:
            try:
                ports.reserve_port(key, address)
            except ConfigError as error:
                yield make_failure_from_error(f"port {number}", error)
            else:
                yield network.check_port(listener, key, address)
    certs = config.security.certs
    for node in config.tree.roles:
        if certs is not None and (certs / f"{node}.key").exists():
            yield tls.check_certificate(config, node)
    if certs is not None and not (certs / "ca.crt").exists():
        yield tls.check_certificate(config, CLOUD)


def _get_listen_addresses(config: Config) -> dict[str, tuple[str, str]]:
    """Return node -> (key of its address, address), for all nodes that listen."""
    return dict(zip(config.tree.children, config.addresses().items(), strict=True))


def _list_local_parents(config: Config) -> list[str]:
    return [
        node
        for node, (_, address) in _get_listen_addresses(config).items()
        if network.is_local_host(split_address(address)[0])
    ]


def _list_local_nodes(config: Config) -> list[str]:
    """Return the parents that listen on this machine; if all of them do, all nodes."""
    parents = _list_local_parents(config)
    return list(config.tree.roles) if len(parents) == len(config.tree.children) else parents


# -- what is installed -----------------------------------------------------------------------------


def check_flower_app(config: Config) -> Generator[DoctorFinding, None, str]:
    """Check that the Flower app is readable and its packages are installed.

    Returns:
        The text of `fingerprint_app`; "" if the app cannot be read.
    """
    try:
        app = read_topology_app(config)
        code = fingerprint_app(config, app).to_text()
    except ConfigError as error:
        yield make_failure_from_error("app", error, "See `hierfl docs flower-apps`.")
        return ""
    if app.warnings:
        text = f"{'; '.join(app.warnings)}."
        yield make_warning("app", text, "Install these versions if the app fails.")
    else:
        yield make_ok("app", f"{app.folder} has its packages")
    return code
