"""Tests the manifests in docker/ with Kubernetes' control plane. It needs etcd, kube-apiserver, kube-controller-manager and kubectl.

There is no kubelet. Docker runs the pods that the Job controller has created, with their commands, variables, names and volumes."""

import base64
import json
import os
import secrets
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.docker.engine import ROOT, docker, output_of, wait_until
from tests.docker.scripts import SCRIPT, assert_as_alone, commands, exit_code, output, wait_for
from tests.ports import free_ports
from tests.scripts.programs.open_end import OpenEnd

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kubectl")
pytestmark = [
    pytest.mark.docker,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(not all(map(shutil.which, PROGRAMS)), reason=f"needs {', '.join(PROGRAMS)}"),
]


def shell(text: str, folder: Path | None = None) -> str:
    done = subprocess.run(["sh", "-ec", text], cwd=folder, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, output_of(done)
    assert "Warning" not in done.stderr, output_of(done)
    return done.stdout


def get(what: str) -> Any:
    return json.loads(shell(f"kubectl get {what} --output json"))


@pytest.fixture
def control_plane(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Run a control plane on loopback, and make it the only one that kubectl knows."""
    home, token = tmp_path / "control-plane", secrets.token_hex(16)
    home.mkdir()
    store, members, server = (f"127.0.0.1:{port}" for port in free_ports(3))
    key = ec.generate_private_key(ec.SECP256R1())
    plain = serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
    (home / "key").write_bytes(key.private_bytes(serialization.Encoding.PEM, *plain))
    (home / "tokens").write_text(f"{token},admin,admin,system:masters\n")
    config = {
        "clusters": [
            {"name": "test", "cluster": {"server": f"https://{server}", "certificate-authority": "apiserver.crt"}}
        ],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    (home / "config").write_text(json.dumps(config))
    monkeypatch.setenv("KUBECONFIG", str(home / "config"))
    monkeypatch.setenv("KUBECACHEDIR", str(home / "cache"))
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    with ExitStack() as running:

        def start(command: str) -> None:
            log = running.enter_context((home / f"{command.split()[0]}.log").open("w"))
            process = running.enter_context(subprocess.Popen(command.split(), cwd=home, stdout=log, stderr=log))
            running.callback(process.kill)

        start(
            f"etcd --listen-client-urls http://{store} --advertise-client-urls http://{store} --listen-peer-urls http://{members}"
        )
        start(
            f"kube-apiserver --etcd-servers http://{store} --bind-address 127.0.0.1 --secure-port {server.partition(':')[2]} "
            "--advertise-address 127.0.0.1 --endpoint-reconciler-type none --cert-dir . --token-auth-file tokens "
            "--anonymous-auth=false --service-account-key-file key --service-account-signing-key-file key "
            "--service-account-issuer test --service-cluster-ip-range 10.96.0.0/24"
        )
        wait_until(
            lambda: shell("test -s apiserver.crt; kubectl get --raw /readyz", home) == "ok",
            180,
            "the API server is ready",
        )
        start(
            "kube-controller-manager --kubeconfig config --controllers job,serviceaccount --secure-port 0 --leader-elect=false"
        )
        wait_until(lambda: bool(get("serviceaccount default")), 120, "the controllers run")
        shell(
            "kubectl label namespace default pod-security.kubernetes.io/enforce=restricted pod-security.kubernetes.io/warn=restricted"
        )
        yield


class Node:
    """Runs pods as a kubelet would. Containers that share its network find each other as with the DNS of Kubernetes."""

    def __init__(self, image: str, folder: Path, decisions: Path, running: ExitStack) -> None:
        self._image, self._folder, self._decisions, self._running = image, folder, decisions, running
        self._network = f"gv-{os.getpid()}-pods"
        docker("network", "create", "--internal", self._network)
        running.callback(docker, "network", "rm", self._network)

    def run(self, pod: Any) -> str:
        """Start a pod, and return the name of its container."""
        spec, name = pod["spec"], pod["metadata"]["name"]
        (container,), service = spec["containers"], get(f"service {spec['subdomain']}")["spec"]
        assert (service["clusterIP"], service["publishNotReadyAddresses"]) == ("None", True)
        assert service["selector"].items() <= pod["metadata"]["labels"].items()
        words = ["--name", name, "--hostname", spec["hostname"], "--workdir", container["workingDir"]]
        words += [
            "--read-only",
            "--cap-drop",
            "ALL",
            "--network",
            self._network,
            "--volume",
            f"{self._decisions}:/open-end",
        ]
        words += ["--network-alias", spec["subdomain"], "--network-alias", f"{spec['hostname']}.{spec['subdomain']}"]
        volumes = {each["name"]: each for each in spec["volumes"]}
        for mount in container["volumeMounts"]:
            source = self._volume(name, volumes[mount["name"]])
            words += ["--volume", f"{source}:{mount['mountPath']}:{'ro' if mount.get('readOnly') else 'rw'}"]
        variables = {each["name"]: self._value(pod, each["valueFrom"]) for each in container["env"]}
        words += [f"--env={each}" for each in variables]
        docker("run", "--detach", *words, self._image, *container["args"], environment=variables)
        self._running.callback(docker, "rm", "--force", name)
        return str(name)

    def _value(self, pod: Any, source: Any) -> str:
        if secret := source.get("secretKeyRef"):
            return base64.b64decode(get(f"secret {secret['name']}")["data"][secret["key"]]).decode()
        if resource := source.get("resourceFieldRef"):
            kind, name = resource["resource"].split(".")
            return str(pod["spec"]["containers"][0]["resources"][kind][name])
        return str(pod["metadata"]["labels"][source["fieldRef"]["fieldPath"].split("'")[1]])

    def _volume(self, pod: str, volume: Any) -> Path:
        claim = volume.get("persistentVolumeClaim")
        folder = self._folder / (
            get(f"pvc {claim['claimName']}")["metadata"]["name"] if claim else f"{pod}-{volume['name']}"
        )
        folder.mkdir(exist_ok=True)
        folder.chmod(0o777)
        if "configMap" in volume:
            for name, text in get(f"configmap {volume['configMap']['name']}")["data"].items():
                (folder / name).write_text(text)
        return folder


def pending_pods(number: int) -> list[Any]:
    def pending() -> list[Any]:
        return list(get("pods --field-selector status.phase=Pending")["items"])

    wait_until(lambda: len(pending()) == number, 120, f"the Job controller creates {number} pods")
    return sorted(pending(), key=lambda pod: pod["spec"]["hostname"])


def report(pod: str, phase: str) -> None:
    shell(f"kubectl patch pod {pod} --subresource status --patch '{json.dumps({'status': {'phase': phase}})}'")


def request(pod: Any, path: str, port: int, token: str = "") -> str:
    """Send an HTTP request to the IP address of a pod."""
    address, headers = (
        f"http://{pod['spec']['hostname']}:{port}{path}",
        {"Authorization": f"Bearer {token}"} if token else {},
    )
    program = f"import urllib.request as r; print(r.urlopen(r.Request({address!r}, headers={headers})).read().decode())"
    return docker("exec", pod["metadata"]["name"], "python", "-I", "-c", program)


@pytest.mark.usefixtures("control_plane")
def test_the_job_of_the_guide_trains_although_its_first_pod_is_replaced(
    image: str, open_end: OpenEnd, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    open_end.folder.chmod(0o777)
    (tmp_path / "docker").symlink_to(ROOT / "docker")
    shell(commands("docker/kubernetes.yaml"), tmp_path)
    with ExitStack() as running:
        node, pods = Node(image, tmp_path, open_end.folder, running), pending_pods(3)
        names = [*map(node.run, reversed(pods))][::-1]
        for name in names:
            report(name, "Running")
            wait_for(name, "step 5")
        docker("kill", names[0])
        report(names[0], "Failed")
        (pods[0],) = pending_pods(1)
        names[0] = node.run(pods[0])
        wait_for(names[0], "joined 2 other peers as peer 0")

        (container,) = pods[0]["spec"]["containers"]
        ports = {each["name"]: each["containerPort"] for each in container["ports"]}
        for probe in (container[f"{kind}Probe"]["httpGet"] for kind in ("startup", "readiness", "liveness")):
            request(pods[0], probe["path"], ports[probe["port"]])
        token = docker("exec", names[1], "sh", "-c", "cat /secret/grapevine/read-token-*").strip()
        assert token not in output(names[1])
        assert "grapevine_peers" in request(
            pods[0], "/metrics", pods[0]["metadata"]["annotations"]["prometheus.io/port"], token
        )

        open_end.end()
        for name in names:
            assert exit_code(name) == 0, output(name)
            report(name, "Succeeded")
    shell("kubectl wait --for condition=complete job/grapevine --timeout 100s")
    assert_as_alone(tmp_path / "grapevine-results" / "model.pt", tmp_path / "alone")


def apply_task(folder: Path) -> None:
    shutil.copy(ROOT / "examples/my_task.py", folder)
    (folder / "docker").symlink_to(ROOT / "docker")
    shell(commands("docker/kubernetes-task.yaml"), folder)


@pytest.mark.usefixtures("control_plane")
def test_the_job_of_a_task_trains_although_a_pod_is_replaced(image: str, tmp_path: Path) -> None:
    apply_task(tmp_path)
    with ExitStack() as running:
        node = Node(image, tmp_path, tmp_path, running)
        names = [*map(node.run, pending_pods(3))]
        for name in names:
            report(name, "Running")
        wait_for(names[0], "ready, training")
        docker("kill", names[0])
        report(names[0], "Failed")
        names[0] = node.run(*pending_pods(1))
        for name in names:
            assert exit_code(name) == 0, output(name)
            report(name, "Succeeded")
        assert "has the final model of the run" in output(names[1])
    shell("kubectl wait --for condition=complete job/grapevine --timeout 100s")
    assert any((tmp_path / "grapevine-results").glob("*.safetensors"))


@pytest.mark.usefixtures("control_plane")
def test_the_pod_of_an_unreachable_node_is_replaced(tmp_path: Path) -> None:
    """Kubernetes deletes such a pod. Without a kubelet that confirms its end, it stays Terminating."""
    apply_task(tmp_path)
    names = [pod["metadata"]["name"] for pod in pending_pods(3)]
    binding = {"apiVersion": "v1", "kind": "Binding", "metadata": {"name": names[1]}, "target": {"name": "lost"}}
    shell(f"echo '{json.dumps(binding)}' | kubectl create --filename -")
    for name in names:
        report(name, "Running")
    shell(f"kubectl delete pod {names[1]} --wait=false")
    (new,) = pending_pods(1)
    assert new["spec"]["hostname"] == "grapevine-1"
    assert get(f"pod {names[1]}")["status"]["phase"] == "Running"
