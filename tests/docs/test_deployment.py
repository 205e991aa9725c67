"""The deployment page is deployed: its commands run, its probes ask, its signals are sent.

What a container or a cluster would do around the worker is read from its files and done here: other paths
and a free port are put in, everything else is as it stands.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from configparser import RawConfigParser
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, NamedTuple

import health_app
import pytest
import yaml
from support import APPS
from support.manual import read_page
from support.polling import eventually_sync

from effectlog import EffectLog, RunState

ROOT = Path(__file__).parents[2]
PAGE = read_page("operations/deployment.md")
FILES = ROOT / "examples" / "deployment"
PROGRAMS = Path(sys.executable).parent
SOON = 30.0


class Place(NamedTuple):
    """Where a test deploys."""

    folder: Path
    port: int
    database: str

    def file(self, name: str) -> str:
        """A file of the example, for this place."""
        found = (FILES / name).read_text(encoding="utf-8")
        text = found.replace("8081", str(self.port)).replace("/data", str(self.folder))
        text = text.replace("/var/lib/shop", str(self.folder)).replace("/srv/shop/.venv/bin", str(PROGRAMS))
        return str(text)


class Deployment(NamedTuple):
    """What a supervisor knows of a worker."""

    command: list[str]
    store: str
    probes: list[Callable[[], bool]]
    """Each says whether all is well."""
    stop: signal.Signals
    patience: float
    """Seconds after which it is killed."""

    @property
    def drain(self) -> float:
        return float(self.command[self.command.index("--drain") + 1])


def asks(port: int, path: str) -> Callable[[], bool]:
    def probe() -> bool:
        connection = HTTPConnection("127.0.0.1", port, timeout=5)
        try:
            connection.request("GET", path)
            return connection.getresponse().status == 200
        except ConnectionError:
            return False
        finally:
            connection.close()

    return probe


def seconds(text: str) -> float:
    return float(text.removesuffix("s"))


def systemd(place: Place) -> Deployment:
    unit = RawConfigParser(strict=False)
    unit.optionxform = str  # type: ignore[assignment,method-assign]
    unit.read_string(place.file("shop-worker.service"))
    service = unit["Service"]
    assert service["StateDirectory"] == "shop"
    name, _, store = service["Environment"].partition("=")
    assert name == "EFFECTLOG_STORE"
    command = shlex.split(service["ExecStart"])
    address = command[command.index("--health") + 1]
    probes = [asks(int(address.rpartition(":")[2]), "/live")]
    return Deployment(
        command, store, probes, signal.Signals[service["KillSignal"]], seconds(service["TimeoutStopSec"])
    )


def instructions(place: Place) -> dict[str, str]:
    """The Dockerfile's, but for those that are there several times."""
    text = place.file("Dockerfile").replace("\\\n", "")
    return dict(line.split(" ", 1) for line in text.splitlines())


def docker(place: Place) -> Deployment:
    image = instructions(place)
    service = yaml.safe_load(place.file("compose.yaml"))["services"]["worker"]
    _, _, check = image["HEALTHCHECK"].partition(" CMD ")
    assert service["volumes"] == [f"orders:{image['VOLUME']}"]
    assert service["ports"] == [f"127.0.0.1:{image['EXPOSE']}:{image['EXPOSE']}"]
    assert service["stop_signal"] == image["STOPSIGNAL"]
    store = image["ENV"].removeprefix("EFFECTLOG_STORE=")
    assert Path(store).parent == Path(image["VOLUME"])

    def healthy() -> bool:
        return subprocess.run(json.loads(check), env=environment(store), check=False).returncode == 0

    stop = signal.Signals[image["STOPSIGNAL"]]
    return Deployment(json.loads(image["CMD"]), store, [healthy], stop, seconds(service["stop_grace_period"]))


def of_pod(pod: dict[str, Any], store: str) -> Deployment:
    (container,) = pod["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    asked = [container[f"{probe}Probe"]["httpGet"] for probe in ("startup", "liveness", "readiness")]
    probes = [asks(ports[get["port"]], get["path"]) for get in asked]
    command = [*container["command"], *container["args"]]
    return Deployment(command, store, probes, signal.SIGTERM, pod["terminationGracePeriodSeconds"])


def kubernetes(place: Place) -> Deployment:
    manifest = yaml.safe_load(place.file("worker.yaml"))
    template = manifest["spec"]["template"]
    assert manifest["spec"]["selector"]["matchLabels"] == template["metadata"]["labels"]
    assert template["metadata"]["annotations"]["prometheus.io/port"] == str(place.port)
    (variable,) = template["spec"]["containers"][0]["env"]
    assert variable["name"] == "EFFECTLOG_STORE"
    return of_pod(template["spec"], place.database)


def kubernetes_with_sqlite(place: Place) -> Deployment:
    manifest = yaml.safe_load(place.file("worker.yaml"))
    changes = yaml.safe_load(place.file("sqlite.yaml"))
    assert (changes["spec"]["replicas"], changes["spec"]["strategy"]["type"]) == (1, "Recreate")
    pod, changed = manifest["spec"]["template"]["spec"], changes["spec"]["template"]["spec"]
    (container,) = changed["containers"]
    assert container["name"] == pod["containers"][0]["name"]
    ((variable,), (mount,), (volume,)) = container["env"], container["volumeMounts"], changed["volumes"]
    assert mount["name"] == volume["name"]
    assert Path(variable["value"]).parent == Path(mount["mountPath"])
    return of_pod(pod, variable["value"])


def environment(store: str) -> dict[str, str]:
    return os.environ | {"EFFECTLOG_STORE": store, "PATH": f"{PROGRAMS}{os.pathsep}{os.environ['PATH']}"}


@pytest.fixture
def place(tmp_path: Path, postgres_database: str) -> Place:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
    shutil.copy(APPS / "health_app.py", tmp_path / "health_app.py")
    (tmp_path / "shop.py").write_text("import health_app\n")
    return Place(tmp_path, port, postgres_database)


@pytest.fixture
def started(place: Place) -> Iterator[Callable[[Deployment], subprocess.Popen[bytes]]]:
    processes: list[subprocess.Popen[bytes]] = []

    def start(deployment: Deployment) -> subprocess.Popen[bytes]:
        env = environment(deployment.store)
        program = shutil.which(deployment.command[0], path=env["PATH"])
        assert program is not None
        process = subprocess.Popen([program, *deployment.command[1:]], cwd=place.folder, env=env)
        processes.append(process)
        return process

    yield start
    for process in processes:
        process.kill()
        process.wait()


@pytest.mark.slow
@pytest.mark.parametrize("read", [systemd, docker, kubernetes, kubernetes_with_sqlite])
async def test_a_worker_is_deployed_asked_and_stopped_as_the_page_says(
    read: Callable[[Place], Deployment], place: Place, started: Any
) -> None:
    deployment = read(place)
    assert deployment.drain + 10 <= deployment.patience
    worker = started(deployment)
    eventually_sync(lambda: all(probe() for probe in deployment.probes), timeout=SOON, interval=0.05)
    begun, go_on = place.folder / "begun", place.folder / "go on"
    async with EffectLog(deployment.store) as log:
        run = await log.enqueue(health_app.waits_for, str(begun), str(go_on))
        eventually_sync(begun.exists, timeout=SOON, interval=0.05)
        worker.send_signal(deployment.stop)
        ready = asks(place.port, "/ready")
        eventually_sync(lambda: not ready(), timeout=SOON, interval=0.05)
        assert deployment.probes[0]()  # It is not killed for draining.
        go_on.touch()
        assert worker.wait(SOON) == 0
        assert (await run.record()).state is RunState.SUCCEEDED


async def test_the_second_signal_ends_a_drain(place: Place, started: Any) -> None:
    told = re.findall(r"^(?:systemctl|docker|kubectl) .*(SIG[A-Z]+).*$", PAGE, re.MULTILINE)
    assert len(told) == 3
    deployment = systemd(place)
    worker = started(deployment)
    begun = place.folder / "begun"
    eventually_sync(deployment.probes[0], timeout=SOON, interval=0.05)
    async with EffectLog(deployment.store) as log:
        run = await log.enqueue(health_app.waits_for, str(begun), "never")
        eventually_sync(begun.exists, timeout=SOON, interval=0.05)
        worker.send_signal(deployment.stop)
        ready = asks(place.port, "/ready")
        eventually_sync(lambda: not ready(), timeout=SOON, interval=0.05)
        (second,) = set(told)
        worker.send_signal(signal.Signals[second])
        assert worker.wait(SOON) == 0
        assert (await run.record()).state is RunState.PENDING


def test_systemd_takes_the_unit(place: Place) -> None:
    analyze = shutil.which("systemd-analyze")
    if analyze is None:
        pytest.skip("needs systemd")
    unit = place.folder / "shop-worker.service"
    text = place.file("shop-worker.service").replace("/srv/shop", str(place.folder))
    unit.write_text(text.replace("User=shop", "User=root"))
    done = subprocess.run([analyze, "verify", unit], capture_output=True, text=True, check=False)
    assert "shop-worker" not in done.stderr, done.stderr


@pytest.mark.slow
def test_the_image_gets_effectlog_and_extras_that_there_are(tmp_path: Path) -> None:
    (build,) = re.findall(r"^pip wheel .*$", PAGE, re.MULTILINE)
    dockerfile = (FILES / "Dockerfile").read_text(encoding="utf-8")
    (copied,) = re.findall(r"^COPY (\w+) /\1$", dockerfile, re.MULTILINE)
    (install,) = re.findall(r"^RUN (pip install .*)$", dockerfile, re.MULTILINE)
    image = tmp_path / "image"
    into_image = {"PIP_TARGET": str(image), "PIP_NO_DEPS": "1"}
    for command, settings in (
        (build.replace("/path/to/effectlog", str(ROOT)), {}),
        (install.replace(f"/{copied}/", f"{tmp_path}/{copied}/"), into_image),
    ):
        done = subprocess.run(
            ["sh", "-ec", command],
            cwd=tmp_path,
            env=os.environ | {"PATH": f"{PROGRAMS}{os.pathsep}{os.environ['PATH']}"} | settings,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        assert "does not provide the extra" not in done.stderr
    assert (image / "effectlog" / "py.typed").exists()
