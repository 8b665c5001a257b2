"""Fixtures for the tests of scripts/deploy. Run them with `scripts/test deploy`."""

import itertools
import os

import pytest

from containers import Image, Network
from control_plane import ControlPlane, Namespace
from kubelet import Kubelet
from release import Release
from support import DEPLOY, run

namespace_numbers = itertools.count(1)


def pytest_configure():
    # The tests change mounts and network devices, and rely on the end of this process to end all others.
    if os.getpid() != 1:
        raise pytest.UsageError("these tests need their own namespaces: run `scripts/test deploy`")
    os.umask(0o022)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Adds the end of each container's log to a failure."""
    report = yield
    if report.failed and (directory := item.funcargs.get("tmp_path")):
        for log in sorted(directory.glob("*.log")):
            report.sections.append((log.name, "\n".join(log.read_text().splitlines()[-30:])))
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
    return Namespace(control_plane, f"test-{next(namespace_numbers)}")


@pytest.fixture(scope="session")
def network(tmp_path_factory):
    return Network(tmp_path_factory.mktemp("network"))


@pytest.fixture(scope="session")
def release_files(tmp_path_factory):
    """The output directory of the release script."""
    directory = tmp_path_factory.mktemp("release")
    run(DEPLOY / "release", directory)
    return directory


@pytest.fixture(scope="session")
def archive(release_files, tmp_path_factory):
    """The unpacked release archive."""
    directory = tmp_path_factory.mktemp("archive")
    run("tar", "--extract", "--strip-components=1", "--file", *release_files.glob("*.tar.gz"), cwd=directory)
    return directory


@pytest.fixture(scope="session")
def image(archive, tmp_path_factory):
    return Image.build(archive, tmp_path_factory.mktemp("image"))


@pytest.fixture
def kubelet(namespace, network, image, tmp_path):
    kubelet = Kubelet(namespace, network, {"bristlecone": image}, tmp_path)
    yield kubelet
    kubelet.stop()


@pytest.fixture
def release(kubelet):
    return Release(kubelet)
