#!/usr/bin/env python3
"""Serves the mutating webhooks of an awkward cluster on the loopback address of its node.

Usage: webhooks.py CERTIFICATE KEY URL, where URL is what the added init container calls.
"""

import base64
import json
import ssl
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

Json = dict[str, Any]
IMAGE = "localhost/probe:1"
# The range of user IDs. restricted.yaml refuses all others.
FIRST_USER, USERS = 1000650000, 10000


def constrain(resource: Json) -> None:
    """Gives a namespace its range of user IDs, and a Pod the security settings that it lacks, as OpenShift does."""
    if resource["kind"] == "Namespace":
        annotations = resource["metadata"].setdefault("annotations", {})
        for name in ("uid-range", "supplemental-groups"):
            annotations[f"openshift.io/sa.scc.{name}"] = f"{FIRST_USER}/{USERS}"
        return
    spec = resource["spec"]
    pod = spec["securityContext"] = {"fsGroup": FIRST_USER, "seccompProfile": {"type": "RuntimeDefault"}} | spec.get("securityContext", {})
    defaults = {
        "runAsUser": pod.get("runAsUser", FIRST_USER),
        "runAsNonRoot": True,
        "allowPrivilegeEscalation": False,
        "capabilities": {"drop": ["ALL"]},
    }
    for container in spec.get("initContainers", []) + spec["containers"]:
        container["securityContext"] = defaults | container.get("securityContext", {})
    # In the test bed's image, only root may write /tmp.
    for number, container in enumerate(spec["containers"]):
        mounts = container.setdefault("volumeMounts", [])
        if container.get("image") == IMAGE and all(mount["mountPath"] != "/tmp" for mount in mounts):
            mounts.append({"name": f"test-bed-{number}", "mountPath": "/tmp"})
            spec.setdefault("volumes", []).append({"name": f"test-bed-{number}", "emptyDir": {}})


def add_agent(pod: Json) -> None:
    """Puts an init container first that needs the network, as Vault's `agent-init-first` does."""
    containers = pod["spec"].setdefault("initContainers", [])
    if all(container["name"] != "agent" for container in containers):
        agent: Json = {"name": "agent", "image": IMAGE, "command": ["probe", "get", sys.argv[3], "20"]}
        agent["securityContext"] = {
            "runAsUser": FIRST_USER,
            "runAsNonRoot": True,
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
            "seccompProfile": {"type": "RuntimeDefault"},
        }
        containers.insert(0, agent)


class Handler(BaseHTTPRequestHandler):
    """Answers an AdmissionReview."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self) -> None:
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        request = review.pop("request")
        resource = request["object"]
        (add_agent if self.path.startswith("/agent") else constrain)(resource)
        patch = json.dumps([{"op": "add", "path": f"/{key}", "value": resource[key]} for key in ("metadata", "spec")])
        review["response"] = {
            "uid": request["uid"],
            "allowed": True,
            "patchType": "JSONPatch",
            "patch": base64.b64encode(patch.encode()).decode(),
        }
        body = json.dumps(review).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(sys.argv[1], sys.argv[2])
    server = ThreadingHTTPServer(("127.0.0.1", 8444), Handler)
    server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    server.serve_forever()
