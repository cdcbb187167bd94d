"""`hierfl deploy train`: starts a deployed federation's run now, and follows it to its end."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TypeVar

from hierfl.cloud.metrics import figures_text, rebuild_summary
from hierfl.cloud.views.summary import format_summary_lines, format_traffic_lines
from hierfl.deploy.ssh.deployment import Deployment, print_host_error
from hierfl.deploy.ssh.inventory import InventoryHost
from hierfl.deploy.ssh.scripts import build_script_call
from hierfl.deploy.ssh.ssh import HostUnreachable, RemoteShell
from hierfl.deploy.ssh.survey import (
    HostSurvey,
    HubRuns,
    check_same_federation,
    survey_host,
    watch_hub,
)
from hierfl.deploy.ssh.unit_state import MIN_RESTARTS, UnitState
from hierfl.deploy.ssh.units import get_cloud_run_folder, list_host_units
from hierfl.errors import ConfigError, HierflError, RunFailed
from hierfl.file_names import RunFiles
from hierfl.quoting import escape_unprintable
from hierfl.runs.result_warnings import WARNING_PREFIX, list_result_warnings
from hierfl.runs.results import read_summary
from hierfl.runs.run_request import TAKES_REQUESTS_KEY, RunRequest, find_last_finished_number
from hierfl.runs.status import describe_progress

T = TypeVar("T")

EXIT_SURVEYS = 3
"""The number of surveys after a run's failure during which the cloud's exit code is awaited."""


def train_now(deployment: Deployment, accept_loss: bool = False) -> None:
    """Start a run unless one is under way, print its progress, and then its summary.

    Args:
        deployment: the federation.
        accept_loss: whether the cloud begins the run as with `--accept-loss`.

    Raises:
        ConfigError: if no host runs the cloud, or the run fails for a wrong configuration.
        RunFailed: if no run can be started, the run fails, or the connection is lost.
    """
    with TemporaryDirectory() as folder:
        hub = _Hub(deployment, Path(folder, "runs"))
        cloud, runs = hub.survey()
        progress = RunProgress(deployment, cloud, runs)
        if runs.unfinished in runs.locked and not accept_loss:
            print("A run is under way, so no other is started.", flush=True)
        else:
            _start_run(hub, cloud, runs, accept_loss)
        again = f"The run goes on. To follow it again: {deployment.format_command('train')}"
        try:
            hub.watch(progress.update)
            runs = hub.survey()[1]
        except KeyboardInterrupt:
            print(f"\nOnly the watching has stopped. {again}", file=sys.stderr, flush=True)
            raise
        except HostUnreachable as error:
            lost = f"the connection to {hub.host.name} is lost, which stops only the watching"
            raise RunFailed(f"{lost}\n{error.message}", again) from None
        for line in _format_results(deployment, runs, progress.find_result(runs)):
            print(escape_unprintable(line))


class _Hub:
    """The cloud's host, whose runs have their outline in a local folder."""

    def __init__(self, deployment: Deployment, outline: Path) -> None:
        if deployment.hub is None:
            raise ConfigError("--hosts", "no host runs the cloud", "Add `cloud` to a host's nodes.")
        self.deployment = deployment
        self._remote = deployment.hub
        self.host = deployment.hosts[deployment.hub]
        self.unit = list_host_units(deployment.config, self.host)[0]
        self._runs = get_cloud_run_folder(deployment.config, self.host)
        self._outline = outline

    def call(self, action: Callable[[RemoteShell, InventoryHost], T]) -> T:
        """Return the result of an action on the hub, or raise its error with the hub's name."""
        result = self.deployment.query_hosts(action, [self._remote])[self._remote]
        if isinstance(result, HierflError):
            raise type(result)(f"{self.host.name}: {result.message}", result.hint)
        return result

    def survey(self) -> tuple[UnitState, HubRuns]:
        """Return the state of the cloud's unit, and its runs."""
        survey = self.call(
            lambda remote, host: survey_host(remote, host, [self.unit], self._runs, self._outline)
        )
        check_same_federation(survey.federation, self.deployment.config)
        return self._unpack(survey)

    def watch(self, is_over: Callable[[UnitState, HubRuns], bool]) -> None:
        """Call `is_over` with what `survey` returns, each second, until it returns True."""

        def check_survey(survey: HostSurvey) -> bool:
            return is_over(*self._unpack(survey))

        watch_hub(self._remote, self.host, self.unit, self._runs, self._outline, check_survey)

    def _unpack(self, survey: HostSurvey) -> tuple[UnitState, HubRuns]:
        assert survey.runs is not None
        return survey.units[self.unit], survey.runs


def _start_run(hub: _Hub, cloud: UnitState, runs: HubRuns, accept_loss: bool) -> None:
    """Leave a request on the hub, and restart the nodes that would not see it."""
    deployment = hub.deployment
    _check_cloud_is_up(deployment, cloud)
    pause = runs.read_pause() if cloud.condition == "running" else None
    if pause and runs.unfinished is None and TAKES_REQUESTS_KEY not in pause:
        raise RunFailed(
            f"the cloud on {hub.host.name} has a release of hierfl that keeps to its schedule",
            f"Install this release first: {deployment.format_command('', '--apply')}",
        )
    starts_over = runs.is_over
    if starts_over and deployment.config.app is not None:
        raise ConfigError(
            "app",
            "the Flower app's run is finished, and its ServerApp could overwrite its own files",
            f"Fetch the results: {deployment.format_fetch_command()}\n"
            "A changed app.run_config, with --apply, starts another run.",
        )
    request = RunRequest(find_last_finished_number(runs.outline), accept_loss)
    file = f"{runs.path}/{RunFiles.RUN_REQUEST}"
    script = build_script_call("request_run.sh", hub.host.user, file, "yes" * starts_over)
    # After a failure the cloud sleeps or has ended, and a running one has read its request already.
    last = runs.unfinished
    is_deaf = last is not None and (last in runs.locked or (last / RunFiles.FAILURE).exists())
    if starts_over or cloud.condition == "failed" or (is_deaf and not pause):
        script += f"\nsystemctl restart {hub.unit.service}"
    earlier = hub.call(lambda remote, _: remote.run_as_root(script, request.to_json().encode()))
    if starts_over:
        print(f"The last run stays in {earlier.strip()} on {hub.host.name}.", flush=True)
        try:
            # The edges first, or they would tell the devices that the run is over.
            _restart_nodes(deployment, "edge")
            _restart_nodes(deployment, "device")
        except BaseException:
            stop, start = map(deployment.format_command, ("stop", "start"))
            print(f"Some nodes have not started over. Run {stop}, and {start}", file=sys.stderr)
            raise
    print(f"A run is requested on {hub.host.name}. Ctrl-C stops only the watching.", flush=True)


def _check_cloud_is_up(deployment: Deployment, cloud: UnitState) -> None:
    if cloud.condition == "not installed":
        install = deployment.format_command("", "--apply")
        raise RunFailed("the cloud is not installed", f"Install the federation: {install}")
    if cloud.condition in ("stopped", "done"):
        start = deployment.format_command("start")
        raise RunFailed("the cloud is stopped", f"Start the nodes: {start}")


def _restart_nodes(deployment: Deployment, role: str) -> None:
    """Restart the nodes of a role; a host that fails is named, and the run decides about it."""

    def restart(remote: RemoteShell, host: InventoryHost) -> None:
        units = list_host_units(deployment.config, host)
        if services := [unit.service for unit in units if unit.role == role]:
            remote.run_as_root(f"systemctl restart {' '.join(services)}")

    for remote, result in deployment.query_hosts(restart).items():
        if isinstance(result, HierflError):
            print_host_error(remote, result)


class RunProgress:
    """Prints what changes in the surveys of a hub, and notices the end of the next run.

    Args:
        deployment: the federation.
        cloud: the state of the cloud's unit before the run was requested.
        runs: the cloud's runs before the run was requested.
    """

    def __init__(self, deployment: Deployment, cloud: UnitState, runs: HubRuns) -> None:
        self._deployment = deployment
        self._after_run = find_last_finished_number(runs.outline)
        failure = runs.find_last_failure()
        self._former_failure = failure and (failure.run, failure.time)
        self._restarts = cloud.restarts
        self._surveys_since_failure = 0
        self._shown_lines = set[str]()

    def update(self, cloud: UnitState, runs: HubRuns) -> bool:
        """Print the new lines of progress; return whether the run is finished.

        Raises:
            HierflError: if the run or the cloud has failed.
        """
        if self.find_result(runs) is not None:
            return True
        for line in _describe_progress(runs):
            if line not in self._shown_lines:
                self._shown_lines.add(line)
                print(escape_unprintable(line), flush=True)
        self._check_for_failure(cloud, runs)
        return False

    def find_result(self, runs: HubRuns) -> Path | None:
        """Return the folder of the run that is followed, once that run is finished."""
        later = (run for run in runs.finished if (runs.get_number(run) or 1) > self._after_run)
        return next(later, None)

    def _check_for_failure(self, cloud: UnitState, runs: HubRuns) -> None:
        self._restarts = min(self._restarts, cloud.restarts)  # a restart by hand resets the count
        failure = runs.find_last_failure()
        status = f"See the state of all nodes: {self._deployment.format_command('status')}"
        if cloud.condition == "failed" or cloud.restarts >= self._restarts + MIN_RESTARTS:
            cause, _, advice = (cloud.cause or "see its log").partition("\n")
            if cloud.exit_code == ConfigError.exit_code:
                raise ConfigError("", f"the cloud has failed: {cause}", advice or status)
            raise RunFailed(f"the cloud has failed: {cause}", advice or status)
        is_new = failure is not None and (failure.run, failure.time) != self._former_failure
        if failure and is_new and not failure.is_overcome:
            self._surveys_since_failure += 1
            if self._surveys_since_failure > EXIT_SURVEYS:
                cause, _, advice = failure.cause.partition("\n")
                raise RunFailed(f"the run has failed: {cause}", f"{advice}\n{status}".strip())
        _check_cloud_is_up(self._deployment, cloud)


def _describe_progress(runs: HubRuns) -> Iterator[str]:
    status = runs.read_status()
    if status and runs.unfinished in runs.locked and runs.unfinished is not None:
        number = runs.get_number(runs.unfinished)
        run = "" if number is None else f"run {number}: "
        progress = describe_progress({**status, "state": "running"})
        yield f"{run}{progress}  {status['figures']}".rstrip()
        yield from (f"waiting for {line}" for line in status.get("awaited", ()))
    elif runs.read_pause():
        for name, absence in runs.describe_absent_nodes().items():
            yield f"{name} is {absence}"


def _format_results(deployment: Deployment, runs: HubRuns, run: Path | None) -> Iterator[str]:
    if run is None:
        raise RunFailed(f"the run was finished, but is no longer in {runs.path}")
    record = read_summary(run / RunFiles.SUMMARY) or {}
    summary = rebuild_summary(record, Path(runs.path, run.relative_to(runs.outline)))
    fetch = f"Bring the results here: {deployment.format_fetch_command()}"
    if deployment.config.app is None:
        yield from format_summary_lines(summary, run, deployment.config, [fetch])
        return
    yield f"The run is finished. {figures_text(summary.figures, ', ')}".rstrip()
    yield from (WARNING_PREFIX + line for line in list_result_warnings(run, record))
    yield from format_traffic_lines(summary)
    yield fetch
