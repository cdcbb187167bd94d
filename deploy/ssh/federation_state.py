"""Computes the desired states of all hosts from the files on this computer."""

from __future__ import annotations

from hierfl.code_copy import compute_once
from hierfl.config.dotted_keys import replace_config_values
from hierfl.deploy.ssh.deployment import Deployment
from hierfl.deploy.ssh.desired_state import DesiredHostState, EncoderFiles, TopologyFileCache
from hierfl.deploy.ssh.host_code import HostCode
from hierfl.deploy.ssh.ssh import RemoteShell
from hierfl.deploy.ssh.units import list_host_units
from hierfl.learning.models.network_files import plan_network_copy
from hierfl.shipping.requirements import find_requirements


def compute_desired_states(
    deployment: Deployment,
    code: HostCode | None,
    encoder: EncoderFiles | None = None,
    has_certificates: bool = True,
) -> dict[RemoteShell, DesiredHostState]:
    """Return each host's desired state.

    Args:
        deployment: the federation.
        code: the user's code; None leaves it out.
        encoder: the files of `data.encoder`; None leaves them out.
        has_certificates: False leaves the certificates out, which need not exist then.

    Raises:
        ConfigError: if a node has no valid certificate.
    """
    config = code.name_common_files(deployment.config) if code else deployment.config
    if not has_certificates:
        config = replace_config_values(config, {"security.certs": None, "security.revoked": None})
    topologies: TopologyFileCache = {}
    states = {}
    for remote, host in deployment.hosts.items():
        roles = {unit.role for unit in list_host_units(config, host)}
        states[remote] = DesiredHostState(
            config,
            code.point_to_data(host) if code else host,
            code.files if code else None,
            topologies,
            find_requirements(config, roles, code.bundle) if code else None,
            encoder,
            code.data_by_host[host.name] if code else None,
            deployment.identity,
            code.bundle.ignored_paths if code else (),
        )
    return states


def read_encoder_files(name: str) -> EncoderFiles:
    """Return the files of a pretrained network, which is downloaded if necessary.

    Raises:
        ConfigError: if the network is not found.
    """
    copy = plan_network_copy(name)
    contents = compute_once(
        f"encoder {name}", lambda: {path: file.read_bytes() for path, file in copy.files.items()}
    )
    return EncoderFiles(copy.name, contents)
