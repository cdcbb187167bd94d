"""Names of earlier releases that go on working, each with a warning that says the new one.

The roles were packages of their own: `cloud.views.base` is now `hierfl.cloud.views.base`. The file
former_names.pth beside this one, which an installation puts into site-packages, calls `find_spec`
for such names.
"""

from __future__ import annotations

import functools
import sys
import warnings
from collections.abc import Callable
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from importlib.util import spec_from_loader
from pathlib import Path
from types import ModuleType, SimpleNamespace


@functools.cache
def warn(former: str, present: str) -> None:
    """Warn once per process that a name still works but has a successor."""
    warnings.warn(f"{former} is now {present}", FutureWarning, stacklevel=2)


def renamed(module: str, **names: str) -> Callable[[str], object]:
    """Return the `__getattr__` of a module that gives classes under their former names.

    Args:
        module: its name.
        names: former name -> present name, with its module if that is another one.
    """

    def find(name: str) -> object:
        if name not in names:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        warn(f"{module}.{name}", names[name])
        home, _, present = names[name].rpartition(".")
        return getattr(import_module(home or module), present)

    return find


def find_spec(name: str) -> ModuleSpec | None:
    """Return the spec of a module of a role under its former name.

    Args:
        name: `clients`, `cloud`, `deploy` or `edge`, or a module in it.

    Returns:
        None if the name belongs to a module of the user's, which comes first.
    """
    role, _, inner = name.partition(".")
    ours = import_module(f"hierfl.{role}")
    if sys.modules.get(role) is not ours if inner else _is_users(role, ours):
        return None
    if inner:
        warn(name, f"hierfl.{name}")
    return spec_from_loader(name, SameModule(import_module(f"hierfl.{name}")))


MOVED = {
    "hierfl.algorithms.air_mean": "hierfl.algorithms.mean",
    "hierfl.algorithms.local_steps": "hierfl.algorithms.base",
    "hierfl.api.comparison": "hierfl.experiments.comparison",
    "hierfl.cli.catalog": "hierfl.cli.project",
    "hierfl.cli.models": "hierfl.cli.results",
    "hierfl.cloud.metrics_file": "hierfl.cloud.files",
    "hierfl.cloud.notify": "hierfl.cloud.status",
    "hierfl.cloud.record": "hierfl.cloud.training",
    "hierfl.cloud.views.factory": "hierfl.cloud.views.live",
    "hierfl.cloud.views.notebook": "hierfl.cloud.views.live",
    "hierfl.cloud.views.relay": "hierfl.cloud.views.background",
    "hierfl.cloud.views.summary": "hierfl.cloud.views.lines",
    "hierfl.cloud.write_file": "hierfl.cloud.files",
    "hierfl.codecs.registry": "hierfl.codecs",
    "hierfl.config.constraints": "hierfl.config.schema",
    "hierfl.config.hosts": "hierfl.config.schema",
    "hierfl.config.json_schema": "hierfl.config.reference",
    "hierfl.config.nodes": "hierfl.config.tree",
    "hierfl.config.validators": "hierfl.config.types",
    "hierfl.deploy.doctor.stock_app": "hierfl.deploy.doctor.main",
    "hierfl.deploy.doctor.versions": "hierfl.deploy.doctor.main",
    "hierfl.deploy.flower.commands": "hierfl.deploy.flower.up",
    "hierfl.deploy.flower.own_app": "hierfl.deploy.flower.home",
    "hierfl.deploy.flower.polling.discovery": "hierfl.deploy.flower.polling.run",
    "hierfl.deploy.flower.polling.run_monitor": "hierfl.deploy.flower.polling.relay",
    "hierfl.deploy.flower.polling.summaries": "hierfl.deploy.flower.polling.run",
    "hierfl.deploy.flower.subtree": "hierfl.deploy.flower.settings",
    "hierfl.deploy.flower.tier_settings": "hierfl.deploy.flower.edge_tier",
    "hierfl.deploy.flower.warm": "hierfl.deploy.flower.home",
    "hierfl.deploy.loadtest.cloud": "hierfl.deploy.loadtest.node",
    "hierfl.deploy.loadtest.devices": "hierfl.deploy.loadtest.node",
    "hierfl.deploy.loadtest.shown": "hierfl.deploy.loadtest.main",
    "hierfl.deploy.ssh.facts": "hierfl.deploy.ssh.apply",
    "hierfl.deploy.ssh.systemctl": "hierfl.deploy.ssh.fleet",
    "hierfl.deploy.ssh.units": "hierfl.deploy.ssh.desired_state",
    "hierfl.deploy.stock_app.cluster_strategy": "hierfl.deploy.stock_app.strategies",
    "hierfl.deploy.stock_app.replies": "hierfl.deploy.stock_app.edge_app",
    "hierfl.deploy.testbed.registry": "hierfl.deploy.testbed.link_control",
    "hierfl.deploy.testbed.shape": "hierfl.deploy.testbed.build",
    "hierfl.flower.grid": "hierfl.flower.compression",
    "hierfl.flower.reference": "hierfl.flower.compression",
    "hierfl.learning.adversaries": "hierfl.learning.trainer",
    "hierfl.learning.idx": "hierfl.learning.datasets",
    "hierfl.learning.predict": "hierfl.learning.saved",
    "hierfl.learning.predict_files": "hierfl.learning.scoring",
    "hierfl.learning.task": "hierfl.learning.tasks",
    "hierfl.learning.torch_compat": "hierfl.learning.torch_settings",
    "hierfl.learning.transforms": "hierfl.learning.prepare",
    "hierfl.learning.trial": "hierfl.learning.dry_run",
    "hierfl.link.pending": "hierfl.link.base_grid",
    "hierfl.link.requests": "hierfl.link.base_grid",
    "hierfl.link.responder": "hierfl.link.client",
    "hierfl.link.server": "hierfl.link.link_grid",
    "hierfl.link.step_round": "hierfl.link.steps",
    "hierfl.link.step_run": "hierfl.link.base_grid",
    "hierfl.numerics.bit_counter": "hierfl.numerics.bit_planes",
    "hierfl.numerics.draws": "hierfl.numerics.rng",
    "hierfl.numerics.quantize": "hierfl.codecs",
    "hierfl.planning.hops": "hierfl.planning.plan",
    "hierfl.process.flower_log": "hierfl.process.log_throttle",
    "hierfl.process.retry": "hierfl.process.replace_file",
    "hierfl.protocol.kept_vector": "hierfl.protocol.checkpoint",
    "hierfl.report.run_charts": "hierfl.report.sections",
    "hierfl.report.run_tables": "hierfl.report.sections",
    "hierfl.report.style": "hierfl.report.page",
    "hierfl.runs.new_rows": "hierfl.runs.repeated",
    "hierfl.runs.recovery": "hierfl.runs.resume",
    "hierfl.runs.strict_json": "hierfl.runs.lines",
    "hierfl.tls.x509": "hierfl.tls.authority",
}
"""The present names of modules that users import."""


def find_moved(name: str) -> ModuleSpec | None:
    """Return the spec of a module of `hierfl` under its former name; None if it had no such."""
    if name not in MOVED:
        return None
    present = MOVED[name]
    warn(name, present)
    module = import_module(present)
    for inner, one in [*sys.modules.items()]:
        if inner.startswith(f"{present}."):  # otherwise they would be imported a second time
            sys.modules[name + inner.removeprefix(present)] = one
    return spec_from_loader(name, SameModule(module))


def _is_users(role: str, ours: ModuleType) -> bool:
    """Tell if a name leads to another module than ours.

    In a clone of the repository, the search path leads to our own folder, too.
    """
    others = (finder for finder in sys.meta_path if not isinstance(finder, SimpleNamespace))
    found = next(filter(None, (finder.find_spec(role, None) for finder in others)), None)
    if found is None:
        return False
    return found.origin is None or not Path(found.origin).samefile(str(ours.__file__))


class SameModule(Loader):
    """Gives the module that was imported under its present name, so that classes stay the same."""

    def __init__(self, module: ModuleType) -> None:
        self._module, self._spec = module, module.__spec__

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return self._module

    def exec_module(self, module: ModuleType) -> None:
        module.__spec__ = self._spec  # the import system has replaced it
