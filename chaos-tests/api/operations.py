#!/usr/bin/python3
"""Calls every operation of the REST API, and compares requests and responses with /openapi.json.

In:   a running demo, as chaos-tests/beside-demo.sh provides it. This test leaves it changed: it removes a node, for example.
Out:  a line for each failure, then the totals. Exit 0 only if nothing failed.

An operation passes if it succeeds at the global control plane or at a zone. A response must have a declared status, a declared media type,
and only declared fields. Unless an operation is public, it must refuse the request without a token. One that declares a right must also
deny it to a user without a role.
"""

import contextlib
import http.client
import json
import os
import re
import ssl
import subprocess
import sys
import tempfile
import time
from base64 import urlsafe_b64decode
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeAlias
from urllib.parse import urlencode

from jsonschema import Draft202012Validator  # type: ignore[import-untyped]

Json: TypeAlias = Any

DEMO = Path(os.environ["DEMO"])
GLOBAL_CA = DEMO / "pki/ca/ca.crt"
PATIENCE = 60
PROXY = "/meshes/{mesh}/dataplanes/{name}"
# The public half of an age key. Nobody decrypts the backup.
RECIPIENT = "age1t9z24sql2ray2qc29q4ky3cqmjuru2v44jrhqc82rljsac778ctsx6cx44"
succeeded: set[str] = set()
failures: set[str] = set()


def closed(schema: Json, schemas: Json) -> Json:
    """Returns a copy of the schema without references, in which an object with declared fields may have no others."""
    if isinstance(schema, list):
        return [closed(part, schemas) for part in schema]
    if not isinstance(schema, dict):
        return schema
    if "$ref" in schema:
        return closed(schemas[schema["$ref"].rpartition("/")[2]], schemas)
    strict = {"additionalProperties": False} if schema.get("type") == "object" and "properties" in schema else {}
    return strict | {key: closed(part, schemas) for key, part in schema.items()}


def until(what: str, probe: Callable[[], Json]) -> Json:
    deadline = time.monotonic() + PATIENCE
    while not (found := probe()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {PATIENCE} s until {what}")
        time.sleep(0.2)
    return found


class Plane:
    """A client of one control plane that checks every exchange."""

    def __init__(self, host: str, folder: Path, ca: Path) -> None:
        self.host, self.tls = host, ssl.create_default_context(cafile=ca)
        self.token = (folder / "admin-user-token").read_text().strip()
        document = json.loads(self.send("GET", "/openapi.json", None, self.token)[2])
        self.reader = self.send("POST", "/tokens/user", {"name": "reader", "validFor": "1h"}, self.token)[2].decode().strip()
        self.schemas = document["components"]["schemas"]
        self.operations = {f"{method.upper()} {path}": one for path, item in document["paths"].items() for method, one in item.items()}

    def send(self, method: str, url: str, body: Json, token: str) -> tuple[int, str, bytes]:
        headers = {"content-type": "application/json"} | ({"authorization": f"Bearer {token}"} if token else {})
        with contextlib.closing(http.client.HTTPSConnection(self.host, 5682, context=self.tls, timeout=PATIENCE)) as connection:
            connection.request(method, url, None if body is None else json.dumps(body).encode(), headers)
            response = connection.getresponse()
            return response.status, response.headers.get_content_type(), response.read()

    def validate(self, what: str, content: Json, value: Json) -> None:
        validator = Draft202012Validator(closed(content["application/json"]["schema"], self.schemas))
        failures.update(f"{what}: {error.json_path}: {error.message[:300]}" for error in validator.iter_errors(value))

    def example(self, name: str) -> Json:
        return self.operations[name]["requestBody"]["content"]["application/json"].get("example")

    def call(self, name: str, body: Json = None, /, **parameters: str) -> Json:
        """Calls an operation such as `GET /meshes/{name}`. Parameters that are not in the path go into the query."""
        operation, (method, path) = self.operations[name], name.split()
        query = {key: value for key, value in parameters.items() if f"{{{key}}}" not in path}
        url = path.format_map({"mesh": "default"} | parameters) + (f"?{urlencode(query)}" if query else "")
        what, responses = f"{method} {self.host}{url}", operation["responses"]
        if undeclared := set(query) - {parameter["name"] for parameter in operation["parameters"]}:
            failures.add(f"{what}: the parameters {undeclared} are not declared")
        if body is not None:
            self.validate(f"the request of {what}", operation["requestBody"]["content"], body)
        is_public = {} in operation.get("security", [])
        status, media, data = self.send(method, url, body, "")
        if not is_public:
            if status != 401:
                failures.add(f"{what}: status {status} without a token")
            status, media, data = self.send(method, url, body, self.reader)
        if "security" in operation and not is_public:
            if status != 403:
                failures.add(f"{what}: status {status} without a role")
            self.validate(f"the denial of {what}", responses["default"]["content"], json.loads(data))
            status, media, data = self.send(method, url, body, self.token)
            # A rollout, a drain or a rotation may take a step between the request's read and its write. The answer then asks for a repeat.
            deadline = time.monotonic() + PATIENCE
            while status == 409 and b"has just taken a step" in data and time.monotonic() < deadline:
                status, media, data = self.send(method, url, body, self.token)
        content = responses.get(str(status), {}).get("content", {})
        if media not in content:
            failures.add(f"{what}: status {status} with {media} is not declared: {data[:500]!r}")
            return None
        succeeded.add(name)
        if media != "application/json":
            return data.decode(errors="replace")
        self.validate(what, content, value := json.loads(data))
        return value

    def matching(self, pattern: str) -> list[str]:
        return [name for name in self.operations if re.fullmatch(pattern, name)]


def inspect(plane: Plane) -> None:
    """Asks everything about the frontend's proxy."""
    proxy = plane.call("GET /meshes/{mesh}/dataplanes", name="frontend-1")["items"][0]["name"]
    for name in plane.matching(rf"GET {PROXY}/\w+"):
        plane.call(name, name=proxy)
    for question in "xds", "stats", "clusters", "certs", "_config":
        plane.call(f"GET {PROXY}/{{question}}", name=proxy, question=question)
    plane.call(f"PUT {PROXY}/logging", {"level": "warning", "logger": "http"}, name=proxy)
    layout = plane.call(f"GET {PROXY}/_layout", name=proxy)
    plane.call(f"GET {PROXY}/_inbounds/{{kri}}/_policies", name=proxy, kri=layout["inbounds"][0]["kri"])
    outbound, kri = f"GET {PROXY}/_outbounds/{{kri}}", layout["outbounds"][0]["kri"]
    plane.call(f"{outbound}/_policies", name=proxy, kri=kri)
    route = plane.call(f"{outbound}/_routes", name=proxy, kri=kri)["routes"][0]["origins"][0]["kri"]
    plane.call(f"{outbound}/_routes/{{route}}/_policies", name=proxy, kri=kri, route=route)
    plane.call("GET /_kri/{kri}", kri=layout["kri"])
    plane.call("GET /meshes/{mesh}/_why/{caller}/{service}", caller=proxy, service="backend")
    plane.call("GET /meshes/{mesh}/_permission/{caller}/{service}", caller="frontend", service="backend")
    plane.call("GET /meshes/{mesh}/_permission/{caller}", caller="frontend")
    plane.call("GET /meshes/{mesh}/_tap/{name}", name="cart")
    plane.call("POST /meshes/{mesh}/_accept-calls/{name}", name="cart")
    plane.call("DELETE /meshes/{mesh}/_lost-proxies/{name}", name="cart")


def issue_credentials(plane: Plane) -> None:
    plane.call("POST /tokens/user", plane.example("POST /tokens/user"))
    plane.call("POST /tokens/renew", {"token": plane.call("POST /tokens/dataplane", plane.example("POST /tokens/dataplane"))})
    plane.call("POST /tokens/nodes", {"token": plane.call("POST /tokens/dataplane", plane.example("POST /tokens/dataplane"))})
    plane.call("POST /tokens/revoke", plane.example("POST /tokens/revoke"))
    plane.call("POST /tokens/rotate-key", {"kind": "user"})
    plane.call("GET /tokens")
    enrolment = plane.call("POST /enrolments", {"name": "north"})
    secret = json.loads(urlsafe_b64decode(enrolment["token"].removeprefix("ursa1.") + "=="))["secret"]
    plane.call("POST /enrolments/{name}/redeem", {"secret": secret, "installation": "one"}, name=enrolment["id"])


def change(plane: Plane) -> None:
    """Makes a changeset, a rollback, a rollout, a drain and a CA rotation."""
    rollouts = "/meshes/{mesh}/rollouts"
    rollout = plane.example(f"POST {rollouts}")
    before = plane.call("POST /changesets", {"put": rollout["put"]}, plan="true")["revision"]
    plane.call("POST /changesets", {"put": rollout["put"]})
    plane.call("GET /_changes", **{"from": str(before)})
    for dry_run in True, False:
        plane.call("POST /_rollback", {"to": before, "type": "MeshTimeout", "dryRun": dry_run})
    plane.call(f"POST {rollouts}", rollout)
    for action in "pause", "resume", "promote", "abort":
        plane.call(f"GET {rollouts}/{{name}}/_progress", name=rollout["name"])
        plane.call(f"POST {rollouts}/{{name}}/_{action}", name=rollout["name"])
    # The demo has nothing to upgrade, so the start can only be refused.
    upgrade = "POST /meshes/{mesh}/_upgrade-proxies"
    status, _, said = plane.send("POST", "/meshes/default/_upgrade-proxies", plane.example(upgrade), plane.token)
    if status == 409 and b"up to date" in said:
        succeeded.add(upgrade)
    for action in "drain", "undrain":
        plane.call(f"POST /zones/{{name}}/_{action}", {"now": True, "force": True}, name="west")
    for action in "keep", "restore", "confirm":
        plane.call(f"POST /zones/_held/_{action}", zone="east")


def rotate_ca(plane: Plane) -> None:
    """Starts and aborts a rotation. Call it while a zone is offline, so that the rotation cannot end first."""
    rotation = "/meshes/{mesh}/meshidentities/{name}/_rotation"
    for dry_run in True, False:
        plane.call(f"POST {rotation}", {"dryRun": dry_run}, name="identity")
    plane.call(f"DELETE {rotation}", name="identity")


def acknowledge(plane: Plane) -> None:
    """Acknowledges the alarm about the offline zone `spare`. A reader then sees by whom."""

    def of_zone() -> Json:
        return next((one for one in plane.call("GET /alarms")["items"] if (one["topic"], one["zone"]) == ("Zone", "spare")), None)

    alarm, operation = until("the offline zone has an alarm", of_zone)["id"], "POST /alarms/{id}/_acknowledge"
    plane.call(operation, plane.example(operation), id=alarm)
    if (shown := of_zone()["acknowledged"])["by"] != "mesh-system:admin":
        failures.add(f"GET /alarms shows {shown} to a reader")
    plane.call("POST /alarms/{id}/_unacknowledge", id=alarm)
    silence = plane.call("POST /alarms/_silences", plane.example("POST /alarms/_silences"))
    plane.call("DELETE /alarms/_silences/{id}", id=silence["id"])
    plane.call("POST /alarms/_test")


@contextlib.contextmanager
def examples(plane: Plane) -> Iterator[None]:
    """Writes an example of each kind that is not written yet, in a mesh without proxies. Deletes them afterwards."""
    written = []
    for name in sorted(set(plane.matching(r"PUT .*/{name}")) - succeeded, key=lambda name: (name != "PUT /meshes/{name}", name)):
        kind = plane.operations[name]["tags"][0]
        # These two kinds hold a certificate or a digest, which no example can have.
        if kind in ("MeshTrust", "Enrolment"):
            resource = {"type": kind, "spec": plane.call(f"GET /{kind.lower()}s")["items"][0]["spec"]}
        else:
            # Zones fetch the keys that a MeshJWT names. Keep that request within the demo.
            resource = json.loads(json.dumps(plane.example(name)).replace("login.example.com", f"{plane.host}:5682"))
        key = {"name": "example"} | ({"mesh": "example"} if "{mesh}" in name else {})
        plane.call(name, resource | key, **key)
        written.append((name.replace("PUT", "DELETE"), key))
    yield
    for name, key in reversed(written):
        plane.call(name, **key)


def read(plane: Plane) -> None:
    """Calls every read without a name in its path, and then the reads about the first item of each list."""
    for name in plane.matching(r"GET (/meshes/{mesh})?/(?!_changes)[^{]*"):
        answer, path = plane.call(name), name.split()[1]
        for about_item in plane.matching(rf"GET (/meshes/{{mesh}})?{path}/{{name}}[^{{]*"):
            if about_item.startswith(f"GET {PROXY}/") or "{mesh}" in path:
                continue
            for item in answer["items"][:1]:
                plane.call(about_item, **{key: item[key] for key in ("mesh", "name") if f"{{{key}}}" in about_item})
    plane.call("GET /meshes/{mesh}/service-insights/{name}", name="none")
    plane.call("GET /who-am-i/access", access="CREATE", type="Mesh")


@contextlib.contextmanager
def empty_zone(plane: Plane) -> Iterator[Path]:
    """Runs the control plane of the zone `spare` with a new data folder, which it yields."""
    with tempfile.TemporaryDirectory(dir=DEMO) as name, (DEMO / "zone-spare.log").open("a") as log:
        folder = Path(name)
        (folder / "token").write_text(plane.call("POST /tokens/zone", {"zone": "spare", "scope": ["cp"]}))
        config = {
            "zone": "spare",
            "data_dir": f"{folder}/data",
            "global": {
                "addresses": [f"grpcs://{plane.host}:5685"],
                "ca_file": str(GLOBAL_CA),
                "token_file": f"{folder}/token",
                # A kit would bring back the policies that the zone must lose.
                "recovery_kit": False,
            },
            **{part: {"address": f"127.0.9.1:{port}"} for part, port in (("api", 5682), ("dp_server", 5678), ("diagnostics", 5680))},
        }
        (folder / "config.yaml").write_text(json.dumps(config))
        with subprocess.Popen(["zone-cp", "run", "--config", folder / "config.yaml"], stdout=log, stderr=log) as process:
            try:
                yield folder / "data"
            finally:
                process.kill()


def lose_a_zone(plane: Plane) -> None:
    """Lets a zone return without its data, so that the global control plane holds the removal of its policy."""
    with empty_zone(plane) as folder:
        until("the zone has the mesh", lambda: plane.call("GET /meshtrusts", zone="spare")["items"])
        policy = plane.example("PUT /meshes/{mesh}/meshtimeouts/{name}") | {"name": "lost", "labels": {"kuma.io/origin": "zone"}}
        zone = Plane("127.0.9.1", folder, folder / "tls/ca.crt")
        zone.send("PUT", "/meshes/default/meshtimeouts/lost", policy, zone.token)
        until("the zone has sent its policy", lambda: plane.call("GET /meshtimeouts", zone="spare")["items"])
    with empty_zone(plane):
        until("the removal is held", lambda: any(item["kind"] == "MeshTimeout" for item in plane.call("GET /held-removals")["items"]))
        for action in "keep", "confirm":
            plane.call(f"POST /held-removals/{{peer}}/{action}", peer="spare")


def manage_nodes(plane: Plane) -> None:
    plane.call("POST /cluster/backup", {"recipients": [RECIPIENT]})
    plane.call("POST /encryption/rotate")
    plane.call("POST /cluster/leader", {"id": 1})
    plane.call("POST /cluster/members", {"address": "127.0.100.4:5683"})
    plane.call("POST /cluster/members/{id}/promote", {}, id="3")
    plane.call("PUT /cluster/members/{id}", {"address": "127.0.100.3:5683"}, id="3")
    plane.call("DELETE /cluster/members/{id}", id="3")


def main() -> int:
    # The addresses are in chaos-tests/harness/src/mesh/topology.rs.
    top = Plane("127.0.100.1", DEMO / "global-1", GLOBAL_CA)
    zone = Plane("127.0.1.1", DEMO / "zone-east", DEMO / "zone-east/tls/ca.crt")
    try:
        subprocess.run(["ursactl", "apply", "-f", "deploy/demo/mesh-http-route-90-10.yaml"], check=True, stdout=subprocess.DEVNULL)
        until("the zone has the route", lambda: zone.call("GET /meshhttproutes", name="backend-canary")["items"])
        until("calls are counted", lambda: top.call("GET /traffic")["edges"])
        for plane in top, zone:
            inspect(plane)
            issue_credentials(plane)
        change(top)
        lose_a_zone(top)
        rotate_ca(top)
        acknowledge(top)
        with examples(top):
            until("the zone has the mesh", lambda: zone.call("GET /meshes", name="example")["items"])
            with examples(zone):
                read(top)
                read(zone)
            until("the mesh has no proxy", lambda: not top.call("GET /meshes/{mesh}/dataplanes", mesh="example")["items"])
        manage_nodes(top)
        failures.update(f"{name} was not called successfully" for name in {*top.operations, *zone.operations} - succeeded)
    finally:
        for failure in sorted(failures):
            print(f"failed: {failure}")
    print(f"API result: {'FAILED' if failures else 'ok'}. {len(succeeded)} passed; {len(failures)} failed;")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
