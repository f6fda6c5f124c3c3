"""The two halves of a cluster that run without a kubelet: Kubernetes' control plane, and a pod under Podman."""

import http.client
import json
import os
import secrets
import shutil
import ssl
import subprocess
import tempfile
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import yaml

from tests.support.netns import Network
from tests.support.peers import require_peer
from tests.support.processes import Process
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[2]
CHART = ROOT / "deploy/helm/tidegate"
NAMESPACE = "iot"
DEADLINE_S = 180
_SERVER = "https://127.0.0.1:6443"


def program(name):
    folders = (str(ROOT / "build" / one / "bin") for one in ("helm", "kube-apiserver", "etcd"))
    return shutil.which(name, path=os.pathsep.join(folders)) or require_peer(name)


def helm(verb, values=None, *, kubeconfig=os.devnull, fails=False, chart=CHART):
    """Return the output for the release `tidegate`, or the error if it `fails`."""
    command = [program("helm"), verb, "tidegate", f"--namespace={NAMESPACE}", f"--kubeconfig={kubeconfig}"]
    command += [] if values is None else [chart, "--values=-"]
    with tempfile.TemporaryDirectory() as home:
        done = subprocess.run(
            command, input=yaml.dump(values), env={"HOME": home}, capture_output=True, text=True, check=False
        )
    assert bool(done.returncode) == fails, done.stderr
    return done.stderr if fails else done.stdout


def rendered(values):
    """The chart's objects by kind. Of the claims, only the last one is left."""
    return {one["kind"]: one for one in yaml.safe_load_all(helm("template", values))}


class ControlPlane:
    """etcd, the API server and some controllers. The calling thread is in their network namespace meanwhile."""

    def __init__(self, folder):
        self._folder, self._token = folder, secrets.token_hex()
        self._certificate, self._kubeconfig = folder / "apiserver.crt", folder / "kubeconfig"

    def __enter__(self):
        key, tokens = self._folder / "accounts.key", self._folder / "tokens.csv"
        subprocess.run([require_peer("openssl"), "genrsa", "-out", key], check=True, capture_output=True)
        tokens.write_text(f"{self._token},test,test,system:masters\n")
        cluster = {"server": _SERVER, "certificate-authority": str(self._certificate)}
        entries = {"cluster": cluster, "user": {"token": self._token}, "context": {"cluster": "test", "user": "test"}}
        lists = {f"{kind}s": [{"name": "test", kind: one}] for kind, one in entries.items()}
        self._kubeconfig.write_text(json.dumps({"current-context": "test", **lists}))
        with ExitStack() as stack:

            def start(name, *options):
                return stack.enter_context(Process([program(name), *options], self._folder / f"{name}.log"))

            def is_up():
                assert server.running()
                with suppress(OSError):
                    return self.request("/apis/networking.k8s.io/v1/servicecidrs/kubernetes")

            stack.enter_context(stack.enter_context(Network(1)).inside())
            start("etcd", f"--data-dir={self._folder}/etcd", "--unsafe-no-fsync")
            server = start(
                "kube-apiserver",
                *("--etcd-servers=http://127.0.0.1:2379", f"--cert-dir={self._folder}", f"--token-auth-file={tokens}"),
                *("--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none"),
                *(f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}"),
                *(f"--service-account-issuer={_SERVER}", "--service-cluster-ip-range=10.96.0.0/24"),
            )
            wait_until(is_up, DEADLINE_S, "the API server answers")
            start(
                "kube-controller-manager",
                *(f"--kubeconfig={self._kubeconfig}", "--leader-elect=false", "--secure-port=0"),
                "--controllers=deployment,replicaset,serviceaccount,endpointslice",
            )
            labels = {"pod-security.kubernetes.io/enforce": "restricted"}
            self.request("/api/v1/namespaces", {"metadata": {"name": NAMESPACE, "labels": labels}})
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *error):
        self._stack.__exit__(*error)

    def helm(self, verb, values=None, **options):
        return helm(verb, values, kubeconfig=self._kubeconfig, **options)

    def request(self, path, body=None, method=None):
        """Return the answer. A refusal raises `PermissionError` with the server's message."""
        kind = "merge-patch+json" if method == "PATCH" else "json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": f"application/{kind}"}
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self._certificate)
        with closing(http.client.HTTPSConnection(_SERVER.removeprefix("https://"), context=context)) as connection:
            connection.request(method or ("POST" if body else "GET"), path, body and json.dumps(body), headers)
            response = connection.getresponse()
            if response.status >= 400:
                raise PermissionError(response.read().decode())
            return json.load(response)

    def items(self, kind, group="api/v1"):
        return self.request(f"/{group}/namespaces/{NAMESPACE}/{kind}")["items"]


class Pod:
    """The chart's pod under `podman kube play`. The Service's ports become ports of the engine's host."""

    def __init__(self, engine, secrets, folder):
        """`secrets` has the keys and texts of each Secret."""
        self.engine, self.secrets, self.containers, self._folder = engine, secrets, {}, folder

    def start(self, values):
        objects = rendered(values)
        template = objects["Deployment"]["spec"]["template"]
        self.containers = {one["name"]: one for one in template["spec"]["containers"]}
        outer = {one["targetPort"]: one["port"] for one in objects["Service"]["spec"]["ports"]}
        for container in self.containers.values():
            for variable in container["env"]:
                if source := variable.pop("valueFrom", {}).get("secretKeyRef"):  # Podman 4.3 can't resolve it
                    variable["value"] = self.secrets[source["name"]][source["key"]]
            for port in container.get("ports", ()):
                port["hostPort"] = outer.get(port["name"], port["containerPort"])
        for volume in template["spec"]["volumes"]:
            if claim := volume.get("persistentVolumeClaim"):
                self._provide_volume(claim["claimName"], template["spec"]["securityContext"]["fsGroup"])
            elif secret := volume.pop("secret", None):
                volume["hostPath"] = self._project(self.secrets[secret["secretName"]])
            elif rules := volume.pop("configMap", None):
                assert rules["name"] == objects["ConfigMap"]["metadata"]["name"]
                volume["hostPath"] = self._project(objects["ConfigMap"]["data"])
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "gateway"}, "spec": template["spec"]}
        self.engine.docker("kube", "play", "-", input=yaml.safe_dump(pod))

    def delete(self, *claims):
        """Delete the pod and these claims."""
        self.engine.docker("pod", "stop", "--time=60", "gateway")
        self.engine.docker("pod", "rm", "gateway")
        if claims:
            self.engine.docker("volume", "rm", *claims)

    def is_ready(self, name):
        probe = self.containers[name]["readinessProbe"]["exec"]["command"]
        return self.engine.run("docker", "exec", f"gateway-{name}", *probe, check=False).returncode == 0

    def wait_for_log(self, text):
        """Return the log of the container admin, once it has this text. An earlier error fails."""

        def logs():
            return "\n".join(self.engine.logs(f"gateway-{name}")[-2000:] for name in self.containers)

        log = wait_until(
            lambda: self.engine.logs("gateway-admin"),
            2 * DEADLINE_S,
            f"admin logs {text!r}",
            every_s=2,
            holds=lambda log: text in log or "error: " in log,
            show=logs,
        )
        assert text in log, logs()
        return log

    def wait_until_ready(self):
        log = self.wait_for_log("is ready; sites connect")
        wait_until(lambda: all(map(self.is_ready, self.containers)), DEADLINE_S, "all probes pass")
        return log

    def tidegate(self, *words):
        done = self.engine.run("docker", "exec", "gateway-admin", "tidegate", *words)
        return done.stdout + done.stderr

    def _project(self, files):
        """As under a kubelet, each key of a Secret or ConfigMap is a link into a hidden folder."""
        folder = self._folder / secrets.token_hex(4)
        (folder / "..data").mkdir(parents=True)
        for name, text in files.items():
            (folder / "..data" / name).write_text(text)
            (folder / name).symlink_to(f"..data/{name}")
        return {"path": str(folder), "type": "Directory"}

    def _provide_volume(self, name, group):
        """As under a kubelet, a new volume belongs to root and to the pod's group, and is not empty."""
        self.engine.shell(f"""
            podman volume exists {name} && exit
            podman volume create --opt=o=uid=0,gid={group} {name}
            folder=$(podman volume inspect --format={{{{.Mountpoint}}}} {name})
            install -d -g {group} -m 2775 "$folder" "$folder/lost+found"
        """)
