"""The configuration of a federation: one YAML file, the topology, read once into frozen models.

The models. `schema` has `Config`, the whole topology. Its sections are in `sections`,
`data_section`, `adapt_section` and `nodes`, and build on the value types and checks of `types`,
`quantities`, `addresses` and `validators`.

Reading. `read` loads a file with `--set` options, in the YAML of `yaml_dialect`. `paths` resolves
relative paths, and `error_report` turns pydantic's errors into one message. `features` and
`conflicts` say which settings exclude each other, and `algorithm_choice` which algorithm a topology
gets that names none. `dotted_keys` reads and replaces single values, and `secrets` keeps passwords
from other nodes and other users.

What follows from a topology. `tree` answers questions about parents and children, `hosts` about
processes, `boards` about gateways, `reach` about the edges that a device may use, and `min_ballots`
about secure sums. `node_config` resolves the node configs of a Flower app. For `repeat`,
`run_times` says when a run is due, and `run_folders` finds the earlier runs.

Agreement between nodes. `digest` hashes the keys that must be equal at all nodes. `environment` has
the fingerprint of a node's code, data and packages; `user_modules` finds and hashes the user's
modules for that fingerprint, and `option_groups` shortens a long fingerprint.

Stored runs. `stored_config` reads the configuration in a run folder or a model folder, through
`hierfl.migrate`. `kept_settings` has the keys that a continued run takes from there.

Generated files. `json_schema` builds the schema for editors, `reference` and `conflicts_page`
generate pages of the manual, and `flower_table` generates the run config in pyproject.toml.

Which files of a project go to which machine is decided in `hierfl.shipping`, not here.
"""

from hierfl.config.data_section import (
    Data,
    Dirichlet,
    Disjoint,
    Iid,
    Partition,
    Shards,
)
from hierfl.config.nodes import Cloud, Edge
from hierfl.config.read import load_config, make_config, read_config
from hierfl.config.schema import Config
from hierfl.config.sections import (
    Algorithm,
    App,
    Channel,
    Downlink,
    Faults,
    Hop,
    Link,
    Links,
    Quorum,
    Security,
    Uplink,
)
from hierfl.config.tree import CLOUD, Role, Tree

__all__ = [
    "CLOUD",
    "Algorithm",
    "App",
    "Channel",
    "Cloud",
    "Config",
    "Data",
    "Dirichlet",
    "Disjoint",
    "Downlink",
    "Edge",
    "Faults",
    "Hop",
    "Iid",
    "Link",
    "Links",
    "Partition",
    "Quorum",
    "Role",
    "Security",
    "Shards",
    "Tree",
    "Uplink",
    "load_config",
    "make_config",
    "read_config",
]
