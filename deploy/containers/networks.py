"""Describes the networks of a compose file, and the host names of the parents in them.

Each parent has a network for itself and its children. Docker gives a network a whole subnet of its
address pools, which have only 30. A file with many networks therefore names small subnets itself.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from ipaddress import IPv4Network
from typing import Any

from hierfl.config import Config
from hierfl.deploy.containers.compose_yaml import FlowStyleList
from hierfl.errors import ConfigError
from hierfl.process.compose_origin import hash_text
from hierfl.process.container_advice import has_mdns_name
from hierfl.raw_config import get_dotted_value
from hierfl.units import join_names

MAX_POOL_NETWORKS = 25
"""How many of the pools' 30 subnets a file may take; a LAN and other projects need some too."""

DEFAULT_RANGE = IPv4Network("10.128.0.0/9")
"""Private addresses outside Docker's default pools."""

SPARE_ADDRESSES = 8
"""The addresses in each subnet that no node gets.

These are the subnet's first and last address, the host's address, and some addresses for `docker
compose run`.
"""

_PLAIN_HOST_PATTERN = re.compile(r"(?!localhost$|ip6-)[a-z][a-z0-9_-]*")
"""Names that are always asked of the engine's DNS, and that it cannot take for another node's.

The C library reads 101, 0x10 and 1.2 as addresses, a container's /etc/hosts has localhost and
ip6-loopback, and DNS ignores case and a final dot.
"""

_KEYS_WITH_HOSTS = (
    "proxy",
    "notify",
    "metrics.prometheus",
    "metrics.mlflow",
    "metrics.otlp",
    "app.run_config",
    "app.node_config",
)
"""The keys that can name a machine, other than the nodes' addresses, which the file replaces."""


def make_host_name(parent: str) -> str:
    """Return the name under which the children's containers find the container of a parent.

    >>> make_host_name("east"), make_host_name("101")
    ('east', 'node-101-16dc36')
    """
    if _PLAIN_HOST_PATTERN.fullmatch(parent):
        return parent
    readable = re.sub("[^a-z0-9]", "-", parent.lower())[:40]  # DNS allows 63 characters
    return f"node-{readable}-{hash_text(parent)}"


def add_host_aliases(services: Mapping[str, dict[str, Any]], parents: Collection[str]) -> None:
    """Give each parent's service its host name in its own network, unless the names are equal."""
    for name, service in services.items():
        if name in parents and (host := make_host_name(name)) != name:
            service["networks"] = {network: {} for network in service["networks"]}
            service["networks"][name] = {"aliases": FlowStyleList([host])}


def build_networks(
    services: Mapping[str, Mapping[str, Any]],
    parents: Collection[str],
    container_prefix: str,
    subnet: str | None = None,
) -> dict[str, dict[str, Any]]:
    """Return the networks that the services use; the parents' networks have no way out.

    Args:
        services: all services, by name.
        parents: the names of the cloud, the regions and the edges.
        container_prefix: selects the addresses in `DEFAULT_RANGE`, so that federations on one host
            are unlikely to get the same ones.
        subnet: the addresses of the parents' networks; None: Docker's pools if they suffice.

    Raises:
        ConfigError: if `subnet` is malformed, not private or too small.
    """
    members = Counter(name for service in services.values() for name in service.get("networks", ()))
    networks: dict[str, dict[str, Any]] = {
        name: {"internal": True} if name in parents else {} for name in members
    }
    if subnet is None and len(networks) <= MAX_POOL_NETWORKS:
        return networks
    sizes = {
        name: _round_up_to_power_of_two(count + SPARE_ADDRESSES)
        for name, count in members.items()
        if name in parents
    }
    total = _round_up_to_power_of_two(sum(sizes.values()))
    if subnet is None:
        block = int(hash_text(container_prefix), 16) % (DEFAULT_RANGE.num_addresses // total)
        start = DEFAULT_RANGE[block * total]
    else:
        start = _parse_subnet(subnet, total)[0]
    # The largest come first, since a subnet must begin at a multiple of its size.
    for name in sorted(sizes, key=sizes.__getitem__, reverse=True):
        own_subnet = f"{start}/{_find_prefix_length(sizes[name])}"
        networks[name]["ipam"] = {"config": [{"subnet": own_subnet}]}
        start += sizes[name]
    return networks


def iter_subnet_remarks(networks: Mapping[str, Mapping[str, Any]]) -> Iterator[str]:
    """Yield a line on the addresses that `build_networks` has chosen, if it has chosen any."""
    subnets = [
        IPv4Network(network["ipam"]["config"][0]["subnet"])
        for network in networks.values()
        if "ipam" in network
    ]
    if subnets:
        yield (
            f"Docker's address pools may not suffice for {len(networks)} networks, so the nodes "
            f"get the addresses {min(subnets)[0]} to {max(subnets)[-1]}. If this host or its "
            "network uses any of these, give others with --subnet."
        )


def iter_mdns_remarks(config: Config) -> Iterator[str]:
    """Yield a line if the topology has host names such as nas.local.

    The line names only the keys, because their values may be secrets.
    """
    values = config.model_dump(mode="json")
    keys = [key for key in _KEYS_WITH_HOSTS if has_mdns_name(str(get_dotted_value(values, key)))]
    if keys:
        yield (
            "Containers have no mDNS, so names that end in .local do not resolve there: "
            f"use an IP address in {join_names(keys)}."
        )


def _parse_subnet(text: str, needed_addresses: int) -> IPv4Network:
    length = _find_prefix_length(needed_addresses)
    hint = "Give private IPv4 addresses that this host does not use, such as 10.200.0.0/16."
    try:
        subnet = IPv4Network(text)
    except ValueError as error:
        raise ConfigError("--subnet", str(error), hint) from None
    private_ranges = map(IPv4Network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"))
    if not any(map(subnet.subnet_of, private_ranges)):
        raise ConfigError("--subnet", f"{text} is not a private network", hint)
    if subnet.prefixlen > length:
        raise ConfigError("--subnet", f"{text} is too small; these networks need a /{length}", hint)
    return subnet


def _round_up_to_power_of_two(number: int) -> int:
    return 1 << (number - 1).bit_length()


def _find_prefix_length(addresses: int) -> int:
    return 32 - (addresses - 1).bit_length()
