"""Turns the key `threads` into a node's number of threads.

The rule uses no timing, so the same command on the same machine ends with the same model.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from hierfl.config import CLOUD, Config
from hierfl.config.hosts import list_process_nodes, list_process_roles
from hierfl.datastats.facts import Facts
from hierfl.process.core_shares import count_own_cores
from hierfl.tls.policy import is_loopback_address

if TYPE_CHECKING:
    from torch import nn

VALUES_PER_THREAD = 1 << 15
"""The number of values for which `threads: auto` takes at most one thread.

With fewer values, waking a thread costs more time than the thread saves.
"""


def choose_threads(config: Config, name: str, max_auto: float = math.inf) -> int | None:
    """Return a node's number of threads, with `auto` at most `max_auto`; None: it has no entry."""
    setting = config.threads_of(name)
    return int(min(count_node_cores(config, name), max_auto)) if setting == "auto" else setting


def count_useful_threads(
    config: Config, module: nn.Module, facts: Facts, device: str | None = None
) -> int:
    """Return how many threads a model's parameters, also frozen ones, and a minibatch keep busy.

    The minibatch has the batch size of `device`; with None, the smallest batch size of any device.
    """
    algorithm = config.algorithm
    batch_size = algorithm.min_batch_size if device is None else algorithm.batch_size_of(device)
    values = sum(parameter.numel() for parameter in module.parameters())
    values += batch_size * math.prod(facts.shape or ())
    return max(1, values // VALUES_PER_THREAD)


def count_node_cores(config: Config, name: str) -> int:
    """Return the share of this machine's cores for a device or the cloud.

    The processes of devices divide the cores. The cloud evaluates only now and then, so it gets as
    many cores as one device, and takes none away. Without a launcher's count, two nodes are on one
    machine if only loopback addresses lie between them.
    """
    if config.runtime == "memory":
        return count_own_cores()
    tree = config.tree
    addresses = config.addresses()
    on_loopback = {
        parent
        for parent in tree.children
        if is_loopback_address(addresses[f"{tree.key_of(parent)}.address"])
    }

    def find_top_on_machine(node: str) -> str:
        while node != CLOUD and tree.parent_of(node) in on_loopback:
            node = tree.parent_of(node)
        return node

    top = find_top_on_machine(name)
    return count_own_cores(
        sum(
            role == "device" and find_top_on_machine(list_process_nodes(config, process)[0]) == top
            for process, role in list_process_roles(config).items()
        )
    )
