"""The fixtures of the tests in containers: an engine, this tree's image and a user's project."""

from __future__ import annotations

import os

import pytest

from tests.support.machines.containers import (
    BESIDE_DOCKER,
    DOCKER,
    PODMAN,
    ROOT,
    Project,
    clone_repository,
    has_docker_firewall_rules,
)


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    """One state of the repository for all tests."""
    return clone_repository(tmp_path_factory.mktemp("source"))


@pytest.fixture
def engine(request):
    engine = request.param
    assert DOCKER.is_there() or PODMAN.is_there(), "there is no container engine here"
    if not engine.is_there():
        pytest.skip(f"{engine.program} or {engine.compose} is not here")
    is_beside_docker = engine is PODMAN and has_docker_firewall_rules()
    if is_beside_docker:
        engine.type(BESIDE_DOCKER, ROOT)
    yield engine
    if is_beside_docker:
        engine.type(BESIDE_DOCKER, ROOT, lambda text: text.replace(" -I ", " -D "))


@pytest.fixture(scope="module")
def engines_with_image():
    return set()


@pytest.fixture
def image(engine, source, engines_with_image):
    """The image of this tree. It stays: its layers make the next build quick."""
    if engine.program not in engines_with_image:
        engine.type("docker build -t hierfl -f deploy/Dockerfile .", source)
        engines_with_image.add(engine.program)


@pytest.fixture
def project(engine, image, tmp_path):
    """An empty folder of a user."""
    folder = tmp_path / f"hierfl-test-{os.getpid()}"
    folder.mkdir()
    return Project(engine, folder)
