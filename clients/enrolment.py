"""A device's calls to its edge before a run: it describes its data, or says why it sits out."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress

from hierfl.clients.edge_search import EdgeSearch
from hierfl.clients.masked import enrol_masked
from hierfl.config import Config
from hierfl.config.environment import EnvironmentFingerprint
from hierfl.config.kept_settings import adopt_reader_settings
from hierfl.datastats.class_shares import ClassShares
from hierfl.datastats.data_warnings import compute_data_marks
from hierfl.datastats.facts import Facts
from hierfl.datastats.node_comparison import OtherUnitError, describe_own_mismatch
from hierfl.errors import HierflError, PeerRefused, format_error
from hierfl.learning.data.readers.files import TooManyDamagedFilesError
from hierfl.learning.training.node_data import NodeData, require_facts
from hierfl.link.connector import ParentConnector, ParentVersionError
from hierfl.link.enrolment_client import EnrolmentClient
from hierfl.link.environment_query import query_environment
from hierfl.link.options import ChildOptions, make_options_by_edge
from hierfl.process.service_advice import add_service_advice
from hierfl.rounds.enrolment import enrol_with_facts
from hierfl.tls.identity import NodeIdentity

log = logging.getLogger(__name__)

FAILURE_REPORT_TIMEOUT_S = 3.0
"""Seconds for which a failing device tries to report the failure to its edge."""


def enrol_or_skip_run(
    config: Config, name: str, data: NodeData, upstream: ChildOptions, identity: NodeIdentity | None
) -> Facts | None:
    """Enrol a device, and return the facts of all nodes; with `repeat`, None if it is refused."""
    try:
        own_facts = require_facts(data)

        def enrol_at_edge(edge: str, options: ChildOptions) -> Facts:
            client = EnrolmentClient(**options)
            if config.is_masked:
                # A guest's statistics are not added, so it has no cluster there.
                cluster = config.tree.clusters[edge] if edge == config.tree.parent_of(name) else ()
                return enrol_masked(client, own_facts, name, edge, cluster, identity, data.remarks)
            marks: list[bytes] = []
            if config.privacy is None:
                marks = compute_data_marks(client.query_parent().key, data.digest)
            shares = ClassShares.from_device_facts(config, own_facts).to_bytes()
            return enrol_with_facts(client, own_facts, data.remarks, marks, shares)

        if config.failover is None:
            return enrol_at_edge(config.tree.parent_of(name), upstream)
        return EdgeSearch(
            make_options_by_edge(config, upstream, identity),
            enrol_at_edge,
            lambda options: EnrolmentClient(**options).is_parent_ready(),
            config.failover.after,
        ).run()
    except PeerRefused as error:
        # After an upgrade, the edge resumes its run, and would wait for a device that sits out.
        if config.repeat is None or isinstance(error, ParentVersionError):
            raise
        log_skipped_run(name, error)
        return None


def compare_or_skip_run(
    config: Config,
    name: str,
    data: NodeData,
    merged: Facts,
    upstream: ChildOptions,
    identity: NodeIdentity | None,
) -> bool:
    """Log how an enrolled device's data differ from all nodes'; return whether it takes part.

    Raises:
        OtherUnitError: without `repeat`, if its table has another unit.
    """
    try:
        warnings = describe_own_mismatch(config, name, require_facts(data), merged)
    except OtherUnitError as error:
        # Only the cloud knows whether the run began without screening.
        kept = adopt_reader_settings(config, query_cloud_environment(config, upstream, identity))
        if (csv := kept.data.dataset.csv) is not None and not csv.is_screened:
            return compare_or_skip_run(kept, name, data, merged, upstream, identity)
        report_absence(config, upstream, "its data seem to have another unit; its log says more")
        if config.repeat is None:
            raise
        log_skipped_run(name, error)
        return False
    for warning in warnings:
        log.warning("%s", warning)
    return True


def query_classes(config: Config, upstream: ChildOptions, identity: NodeIdentity | None) -> bytes:
    """Return the cloud's order of a shared data set's classes; see `adopt_classes`."""
    common = query_cloud_environment(config, upstream, identity)
    return EnvironmentFingerprint.from_text(common).classes.encode()


def query_cloud_environment(
    config: Config, upstream: ChildOptions, identity: NodeIdentity | None
) -> str:
    """Wait until one of a device's edges is in the run, and return its `Welcome.common`."""
    if config.failover is None:
        return query_environment(ParentConnector(**upstream))
    return EdgeSearch(
        make_options_by_edge(config, upstream, identity),
        lambda edge, options: query_environment(ParentConnector(**options)),
        lambda options: False,  # an edge that works answers at once
        config.failover.after,
    ).run()


@contextmanager
def announce_loading(config: Config, upstream: Mapping[str, ChildOptions]) -> Iterator[None]:
    """Tell edges that would begin without these devices that they are loading their data."""
    one_per_edge = {options["address"]: options for options in upstream.values()}
    with ExitStack() as calls:
        for options in one_per_edge.values() if config.failover or config.repeat else ():
            calls.enter_context(EnrolmentClient(**options).report_progress(lambda: [b"loading"]))
        yield


def load_data_or_skip_run(
    config: Config, name: str, upstream: ChildOptions, load: Callable[[str], NodeData]
) -> NodeData | None:
    """Load a device's own data. Report a failure to the edge; with `repeat`, return None then."""
    try:
        return load(name)
    except HierflError as error:
        # The error can quote cells of the device's files, which must not leave the device.
        reason = "its data cannot be used; its log says why"
        if isinstance(error.__cause__, TooManyDamagedFilesError) and config.privacy is None:
            reason = error.__cause__.message
        report_absence(config, upstream, reason)
        if config.repeat is None:
            raise
        log_skipped_run(name, error)
        return None


def report_absence(config: Config, upstream: ChildOptions, reason: str) -> None:
    """Tell a device's edge, during the enrolment, that the device takes no part in the run."""
    if config.repeat is not None:
        EnrolmentClient(**upstream).sit_out(reason)
        return
    # The process may be about to exit: an unreachable edge must not delay or hide the error.
    options = upstream.copy()
    options["patience"] = FAILURE_REPORT_TIMEOUT_S
    with suppress(HierflError):
        EnrolmentClient(**options).sit_out(reason)


def log_skipped_run(name: str, error: HierflError) -> None:
    """Log the error because of which a device takes no part in this run."""
    log.error("%s sits out this run: %s", name, format_error(add_service_advice(error)))
