//! Tests writes of gateway certificates, and of policies that authorize individual requests.

use super::*;

fn secret(certificate: &rcgen::CertifiedKey<rcgen::KeyPair>, key: &rcgen::KeyPair) -> Value {
    let pem = certificate.cert.pem() + &key.serialize_pem();
    json!({"type": "Secret", "mesh": "default", "name": "tls", "data": json!(ursa_model::kind::secret::Secret::of(pem.as_bytes()))["data"]})
}

#[tokio::test]
async fn gateway_keeps_its_certificate_and_warns_of_a_host_mismatch() {
    let server = Server::global().await;
    let [old, new] = ["shop.test"; 2].map(|host| rcgen::generate_simple_self_signed([host.to_owned()]).unwrap());
    let put_secret = async |body| server.put("/meshes/default/secrets/tls", body).await;
    put_secret(secret(&old, &old.signing_key)).await.is(201);
    let tls = json!({"certificates": [{"type": "Secret", "secretRef": {"kind": "Secret", "name": "tls"}}]});
    let listener = |host| json!({"name": host, "port": 443, "protocol": "HTTPS", "hostname": host, "tls": tls});
    let spec = json!({"targetRef": {"kind": "Dataplane", "labels": {"kuma.io/workload": "edge"}}, "listeners": [listener("shop.test"), listener("bank.test")]});
    let gateway = json!({"type": "MeshGateway", "mesh": "default", "name": "edge", "spec": spec});
    let warnings = server.put("/meshes/default/meshgateways/edge", gateway).await.is(201).json()["warnings"].take();
    assert_eq!(
        warnings,
        json!(["spec.listeners[1].tls has a certificate for shop.test, but none for bank.test: clients will refuse it"])
    );

    let refusal = put_secret(secret(&old, &new.signing_key)).await.is(400).json().to_string();
    assert!(
        refusal.contains("MeshGateway edge keeps its present certificate") && refusal.contains("belongs to its key"),
        "{refusal}"
    );
    put_secret(secret(&new, &new.signing_key)).await.is(200);
}

#[tokio::test]
async fn write_names_the_zones_that_get_a_stricter_permission() {
    let server = Server::global().await;
    let insight = |is_new| json!({"subscriptions": [{"id": "1", "connectTime": "2026-01-01T00:00:00Z"}], "ursaRequestRules": is_new});
    server.memory.observe(
        [("east", true), ("west", false)].map(|(zone, is_new)| ursa_state::observed::ObservedStateChange::Put {
            key: ursa_model::ResourceKey::new(Kind::ZoneInsight, "", zone).unwrap(),
            labels: Default::default(),
            spec: insight(is_new).into(),
            status: None,
            owner: None,
        }),
    );
    let auth = json!({"backendRef": {"kind": "MeshService", "labels": {"kuma.io/display-name": "opa"}}, "protocol": "GRPC"});
    let policy =
        json!({"type": "MeshTrafficPermission", "mesh": "default", "name": "a", "spec": {"rules": [{"default": {"externalAuth": auth}}]}});
    let warnings = server.put("/meshes/default/meshtrafficpermissions/a", policy).await.is(201).json()["warnings"].take();
    assert!(
        warnings[0]
            .as_str()
            .unwrap()
            .contains("there is no MeshService opa; requests get 503"),
        "{warnings}"
    );
    assert!(
        warnings[1].as_str().unwrap().contains("until they are upgraded: west. There,"),
        "{warnings}"
    );
    let closed = json!({"type": "Mesh", "name": "default", "labels": {"ursa.io/outbound": "closed"}});
    let warnings = server.put("/meshes/default", closed).await.is(200).json()["warnings"].take();
    assert!(
        warnings[0].as_str().unwrap().ends_with("keep their own defaults: west"),
        "{warnings}"
    );
}
