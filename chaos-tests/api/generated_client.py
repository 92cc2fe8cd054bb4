"""Applies a policy, waits for it, and reads traffic and health, with only the client that generated-client.sh has generated."""

# The package ursa_client exists only while the test runs.
# mypy: disable-error-code="import-not-found"
import os
import ssl
import time
from pathlib import Path

from ursa_client import AuthenticatedClient, models
from ursa_client.api.changes import get_in_effect
from ursa_client.api.inspect import get_health, get_health_services, get_traffic
from ursa_client.api.mesh_timeout import delete_mesh_timeout, get_mesh_timeout, put_mesh_timeout

demo = Path(os.environ["DEMO"])
client = AuthenticatedClient(
    base_url="https://127.0.100.1:5682",
    token=(demo / "global-1/admin-user-token").read_text().strip(),
    verify_ssl=ssl.create_default_context(cafile=demo / "pki/ca/ca.crt"),
)

rule = models.MeshTimeoutSpecToItem(
    target_ref=models.MeshTimeoutSpecToItemTargetRef(kind="Mesh"),
    default=models.MeshTimeoutSpecToItemDefault(http=models.MeshTimeoutSpecToItemDefaultHttp(request_timeout="7s")),
)
policy = models.MeshTimeout(type_="MeshTimeout", mesh="default", name="generated", spec=models.MeshTimeoutSpec(to=[rule]))
written = put_mesh_timeout.sync_detailed("default", "generated", client=client, body=policy)
assert written.status_code == 201 and isinstance(written.parsed, models.WriteResult), written
assert get_mesh_timeout.sync("default", "generated", client=client).spec.to[0].default.http.request_timeout == "7s"
print(f"The policy is stored at revision {written.headers['ursa-revision']}.")

effect = get_in_effect.sync(client=client, revision=written.headers["ursa-revision"], wait="50s")
assert effect.in_effect and effect.running == effect.affected > 0, effect
print(f"It is in effect at {effect.running} proxies.")

deadline = time.monotonic() + 60
while not (traffic := get_traffic.sync(client=client, mesh="default")).total.calls:
    assert time.monotonic() < deadline, "no calls were counted"
    time.sleep(0.5)
print(f"{traffic.total.calls} calls, such as from {traffic.edges[0].from_.workload} to {traffic.edges[0].to.name}.")

health, services = get_health.sync(client=client), get_health_services.sync(client=client)
assert health.checks and {zone.name for zone in health.zones} == {"east", "west"}, health
assert any(service.state is models.HealthState.ONLINE for service in services.items), services
print(f"The verdict of {len(health.checks)} health checks is: {health.verdict}.")

delete_mesh_timeout.sync("default", "generated", client=client)
missing = get_mesh_timeout.sync("default", "generated", client=client)
assert isinstance(missing, models.Error) and missing.status == 404, missing
print("5 passed, 0 failed")
