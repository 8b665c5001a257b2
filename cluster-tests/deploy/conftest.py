"""Fixtures for the tests of scripts/deploy. Run them with `scripts/test deploy`."""

import itertools
import json
import os

import pytest

from containers import Image, Network
from control_plane import ControlPlane, Namespace
from harness import PROGRAM
from nodes import Nodes
from release import Release
from support import DEPLOY, run

namespace_numbers = itertools.count(1)


def pytest_configure():
    os.umask(0o022)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    # These tests change mounts and network devices, and rely on the end of this process to end all others.
    if item.get_closest_marker("long") and os.getpid() != 1:
        pytest.fail("this test needs its own namespaces: run `scripts/test --long deploy machines`", pytrace=False)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Adds the end of each container's log to a failure."""
    report = yield
    if report.failed and (directory := item.funcargs.get("tmp_path")):
        logs = sorted(directory.glob("*.log"))
        if nodes := item.funcargs.get("nodes"):
            logs += nodes.logs(item.funcargs["namespace"])
            report.sections.append(("events", run("kubectl", "get", "events,pods")))
        for log in logs:
            report.sections.append((str(log), "\n".join(log.read_text().splitlines()[-30:])))
    return report


@pytest.fixture(scope="session")
def control_plane(tmp_path_factory):
    control_plane = ControlPlane(tmp_path_factory.mktemp("control-plane"))
    control_plane.define_resource("Certificate", "cert-manager.io")
    control_plane.define_resource("ServiceMonitor", "monitoring.coreos.com")
    control_plane.define_resource("PrometheusRule", "monitoring.coreos.com")
    yield control_plane
    control_plane.stop()


@pytest.fixture
def namespace(control_plane):
    namespace = Namespace(control_plane, f"test-{next(namespace_numbers)}")
    yield namespace
    namespace.delete()


@pytest.fixture(scope="session")
def network(tmp_path_factory):
    return Network(tmp_path_factory.mktemp("network"))


@pytest.fixture(scope="session")
def release_files(tmp_path_factory):
    """The output directory of the release script."""
    directory, base = tmp_path_factory.mktemp("release"), tmp_path_factory.mktemp("base")
    Image(base, ["install", "rm", "sleep"]).export(base / "image.tar", "base:1")
    run(DEPLOY / "release", "--out", directory, "--base", f"docker-archive:{base}/image.tar")
    return directory


@pytest.fixture(scope="session")
def archive(release_files, tmp_path_factory):
    """The unpacked release archive."""
    directory = tmp_path_factory.mktemp("archive")
    run("tar", "--extract", "--strip-components=1", "--file", *release_files.glob("*.tar.gz"), cwd=directory)
    return directory


@pytest.fixture(scope="session")
def image(release_files, tmp_path_factory):
    [path] = release_files.glob("*.image.tar")
    return Image(tmp_path_factory.mktemp("image"), archive=path)


@pytest.fixture(scope="session")
def nodes(control_plane, network, image, tmp_path_factory, request):
    nodes = Nodes(control_plane, tmp_path_factory.mktemp("nodes"))
    request.addfinalizer(nodes.stop)
    nodes.start(Image(tmp_path_factory.mktemp("pause"), ["sleep"], ["sleep", "infinity"]))
    version = json.loads(run(PROGRAM, "version", "--output=json"))["version"]
    nodes.add_image(image, f"bristlecone:{version}", "bristlecone:next")
    return nodes


@pytest.fixture
def release(nodes, namespace, tmp_path):
    release = Release(namespace, tmp_path)
    yield release
    release.close()
