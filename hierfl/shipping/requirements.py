"""What a topology needs on a machine beside the core of hierfl: extras, own code and an encoder.

`hierfl deploy` installs and copies these requirements, `hierfl compose` mounts them, and
`hierfl doctor` checks them. A reader or a key that needs an extra gets one line in `EXTRA_RULES`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass

from packaging.requirements import InvalidRequirement, Requirement

from hierfl.config.schema import Config
from hierfl.config.secrets import drop_cloud_secrets
from hierfl.config.sections import MetricExporters
from hierfl.config.user_modules import iter_module_references
from hierfl.errors import ConfigError
from hierfl.shipping.code_bundle import UserCodeBundle
from hierfl.shipping.project_files import list_project_files

ALL_ROLES = ("cloud", "edge", "device")

ROLES_WITH_DATA = ("cloud", "device")
"""The roles that load data and build models."""


@dataclass(frozen=True)
class ExtraRule:
    """States when a topology needs an extra of hierfl.

    Attributes:
        extra: the extra's name in pyproject.toml.
        key: the key of the topology that asks for the extra.
        applies: returns whether a configuration needs the extra.
        roles: the roles of the nodes that need the extra.
        is_optional: whether nodes may do without the extra, depending on what the topology does
            not show, such as the formats of their files. Such an extra is installed, but not
            insisted on.
    """

    extra: str
    key: str
    applies: Callable[[Config], bool]
    roles: Collection[str] = ROLES_WITH_DATA
    is_optional: bool = False


def make_reader_rule(reader: str, extra: str, is_optional: bool = False) -> ExtraRule:
    """Return the rule that a reader, given by its name in `data.dataset`, needs an extra."""

    def is_selected(config: Config) -> bool:
        dataset = config.data.dataset
        return dataset.name is None and dataset.reader[0] == reader

    return ExtraRule(extra, "data.dataset", is_selected, is_optional=is_optional)


def _make_table_rule(suffix: str, extra: str) -> ExtraRule:
    """Return the rule that tables need an extra if a pattern of their files has a suffix."""

    def has_suffix(config: Config) -> bool:
        csv = config.data.dataset.csv
        return csv is not None and suffix in f"{csv.files} {csv.test}".lower()

    return ExtraRule(extra, "data.dataset.csv.files", has_suffix)


def _make_exporter_rule(name: str) -> ExtraRule:
    return ExtraRule(
        name, f"metrics.{name}", lambda config: bool(getattr(config.metrics, name)), ["cloud"]
    )


def get_pretrained_name(config: Config) -> str | None:
    """Return `data.encoder` if it names a folder or a network on the hub, and not own code."""
    name = config.data.encoder
    return None if name is None or ":" in name else name


EXTRA_RULES = (
    ExtraRule("digits", "data.dataset", lambda config: config.data.dataset.name == "digits"),
    ExtraRule("pretrained", "data.encoder", lambda config: bool(get_pretrained_name(config))),
    ExtraRule("privacy", "privacy", lambda config: config.is_noisy, ALL_ROLES, is_optional=True),
    _make_table_rule(".parquet", "parquet"),
    _make_table_rule(".xls", "excel"),
    make_reader_rule("images", "photos", is_optional=True),
    *map(_make_exporter_rule, MetricExporters.model_fields),
)


@dataclass(frozen=True)
class TopologyRequirements:
    """What the nodes of one machine need.

    Attributes:
        rules: the entries of `EXTRA_RULES` that apply.
        code: the user's own modules, with their dependencies.
        encoder: the name or folder of the pretrained network whose files the nodes read, or None.
    """

    rules: tuple[ExtraRule, ...]
    code: UserCodeBundle
    encoder: str | None

    @property
    def extras(self) -> tuple[str, ...]:
        """The names of hierfl's extras, sorted, with those that the user's own project lists."""
        return tuple(sorted({*(rule.extra for rule in self.rules), *self.code.extras}))


def list_extra_rules(config: Config, roles: Collection[str]) -> list[ExtraRule]:
    """Return the entries of `EXTRA_RULES` that apply to nodes with these roles."""
    return [rule for rule in EXTRA_RULES if {*roles} & {*rule.roles} and rule.applies(config)]


def find_requirements(
    config: Config, roles: Collection[str] = ALL_ROLES, code: UserCodeBundle | None = None
) -> TopologyRequirements:
    """Return the extras and the files that nodes of a topology need.

    Args:
        config: the configuration.
        roles: the roles of the nodes.
        code: the result of `list_project_files`, if the caller has it already.

    Raises:
        ConfigError: if one of the user's modules is missing, or has a syntax error.
    """
    rules = list_extra_rules(config, roles)
    if "cloud" not in roles:  # other nodes need not have the code of its strategy
        config = drop_cloud_secrets(config)
    encoder = get_pretrained_name(config) if {*roles} & {*ROLES_WITH_DATA} else None
    return TopologyRequirements(tuple(rules), code or list_project_files(config), encoder)


def needs_torch(config: Config, roles: Collection[str], code: Iterable[bytes]) -> bool:
    """Return whether nodes with these roles may import PyTorch.

    Args:
        config: the configuration.
        roles: the roles of the nodes.
        code: the contents of the user's own files.
    """
    if config.app is not None:
        return any(b"torch" in content for content in code)
    sections = {key.partition(".")[0] for _, key in iter_module_references(config)}
    edges_run_own_code = bool(sections - {"task", "model", "data", "cloud"})
    return edges_run_own_code or not {*roles}.isdisjoint(ROLES_WITH_DATA)


def parse_requirements(texts: Iterable[str], source: str = "dependencies") -> list[Requirement]:
    """Parse requirements for pip, such as `torch>=2.5`.

    Raises:
        ConfigError: if a requirement is malformed; the message begins with `source`.
    """
    requirements = []
    for text in texts:
        try:
            requirements.append(Requirement(str(text)))
        except InvalidRequirement:
            hint = 'Write it like "pandas>=2" in pyproject.toml.'
            raise ConfigError(source, f"{text!r} is not a requirement for pip", hint) from None
    return requirements


def format_hierfl_requirement(extras: Collection[str], package: str = "hierfl") -> str:
    """Return what pip takes for a package or a wheel with extras, such as `hierfl[digits,otlp]`."""
    return f"{package}[{','.join(extras)}]" if extras else package
