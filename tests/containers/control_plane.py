"""Kubernetes without its kubelet: the real API server, scheduler and controllers, and three machines in three zones."""

import http.client
import json
import os
import secrets
import ssl
import subprocess

from host import ADDRESS, new_directory, run, until

PORT = 6443
CONTROLLERS = [
    "statefulset",
    "job",
    "disruption",
    "garbage-collector",
    "serviceaccount",
    "root-ca-certificate-publisher",
    "persistentvolume-binder",
    "persistentvolumeclaim-protection",
]


class ControlPlane:
    """Starts the programs, and makes `kubectl` and `helm` use a namespace that enforces the Pod Security level "restricted"."""

    def __init__(self, namespace):
        self.namespace, self._token, self._directory, self._processes = namespace, secrets.token_hex(), new_directory(), []
        key, tokens, config = (self._directory / name for name in ["accounts.key", "tokens.csv", "config"])
        run("openssl", "genrsa", "-out", key, "2048")
        tokens.write_text(f"{self._token},admin,admin,system:masters\n")
        self._start("etcd", data_dir=self._directory / "etcd")
        self._start(
            "kube-apiserver",
            etcd_servers="http://127.0.0.1:2379",
            advertise_address=ADDRESS,
            cert_dir=self._directory,
            token_auth_file=tokens,
            authorization_mode="RBAC",
            service_account_issuer="https://kubernetes.default.svc",
            service_account_key_file=key,
            service_account_signing_key_file=key,
            service_cluster_ip_range="10.78.0.0/24",
            disable_admission_plugins="TaintNodesByCondition",
            # The default from version 1.35 on.
            feature_gates="PodTopologyLabelsAdmission=true",
        )
        authority = self._directory / "apiserver.crt"
        os.environ["KUBECONFIG"] = str(config)
        until("the API server has a certificate", (self._directory / "apiserver.key").exists)
        run("kubectl", "config", "set-cluster", "test", f"--server=https://{ADDRESS}:{PORT}", f"--certificate-authority={authority}")
        run("kubectl", "config", "set-credentials", "admin", f"--token={self._token}")
        run("kubectl", "config", "set-context", "test", "--cluster=test", "--user=admin", f"--namespace={namespace}")
        run("kubectl", "config", "use-context", "test")
        until("the API server is ready", lambda: run("kubectl", "get", "--raw", "/readyz", check=False).returncode == 0)
        self._context = ssl.create_default_context(cafile=authority)

        shared = {"kubeconfig": config, "leader_elect": "false", "secure_port": 0}
        controllers = ",".join(f"{name}-controller" for name in CONTROLLERS)
        self._start("kube-controller-manager", **shared, controllers=controllers, root_ca_file=authority, pvclaimbinder_sync_period="1s")
        self._start("kube-scheduler", **shared)
        levels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ["enforce", "warn"]}
        self.request("POST", "/api/v1/namespaces", {"metadata": {"name": namespace, "labels": levels}})
        for zone in "abc":
            labels = {"kubernetes.io/hostname": zone, "topology.kubernetes.io/zone": zone}
            room = {"cpu": "64", "memory": "64Gi", "pods": "100"}
            self.request("POST", "/api/v1/nodes", {"metadata": {"name": zone, "labels": labels}, "status": {"capacity": room}})

    def _start(self, program, **options):
        flags = [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
        with (self._directory / f"{program}.log").open("w") as log:
            self._processes.append(subprocess.Popen([program, *flags], stdout=log, stderr=log))

    def request(self, method, path, body=None):
        """Returns the answer, or None if the object does not exist. A path without a first slash is in the namespace."""
        path = path if path.startswith("/") else f"/api/v1/namespaces/{self.namespace}/{path}"
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        connection = http.client.HTTPSConnection(ADDRESS, PORT, context=self._context)
        connection.request(method, path, body and json.dumps(body), {"authorization": f"Bearer {self._token}", "content-type": kind})
        answer = connection.getresponse()
        text = answer.read()
        connection.close()
        assert answer.status < 300 or answer.status == 404, f"{method} {path}: {text}"
        return json.loads(text) if answer.status < 300 else None

    def stop(self):
        for process in self._processes:
            process.kill()
            process.wait()
