//! Converts ExternalServices and MeshExternalServices.
use std::net::IpAddr;

use serde_json::{Value, json};
use ursa_model::{
    Kind,
    kind::mesh_external_service::EGRESS_ZONE,
    labels::{self, ZONE},
};

use crate::{
    conversion::Conversion,
    fields::{Result, finish, host_and_port, take, take_bool, take_labels, take_text, text},
    mesh::{KumaMtlsMode, PROTOCOL, SERVICE},
    model::{ConvertedResource, KumaResource},
    secrets,
    services::{MESH_PORT, host_labels, mesh_name_labels},
};

const SOURCES: [&str; 3] = ["caCert", "clientCert", "clientKey"];

/// Converts an ExternalService. All that have one service tag become the endpoints of one MeshExternalService.
pub(crate) fn convert(conversion: &mut Conversion<'_>, old: &KumaResource) -> Result {
    let mut rest = old.spec.clone();
    let mut tags = take_labels(&mut rest, "tags");
    let tag = tags
        .remove(SERVICE)
        .ok_or_else(|| format!("It lacks the tag `{SERVICE}`: add it."))?;
    let address = take_text(&mut rest, "networking.address").unwrap_or_default();
    let (host, own_port) = host_and_port(&address).ok_or("`networking.address` must be HOST:PORT.")?;
    let has_host = take_bool(&mut rest, "networking.disableHostDNSEntry") != Some(true);
    let tls = take_tls(&mut rest);
    finish(&rest, "")?;
    let group: Vec<&KumaResource> = conversion
        .all("ExternalService")
        .iter()
        .copied()
        .filter(|other| other.spec["tags"][SERVICE] == tag)
        .collect();
    let settings = |one: &KumaResource| json!([one.spec["networking"]["tls"], one.spec["tags"][PROTOCOL], one.spec["tags"][ZONE]]);
    if group.iter().any(|other| settings(other) != settings(old)) || conversion.mesh.services.contains_key(&tag) {
        return Err(format!(
            "The instances of {tag} differ in TLS, protocol or place: write a MeshExternalService for each, and a route."
        ));
    }
    let name = conversion.mesh.external_name(&tag);
    if let Some(first) = group.first().filter(|first| first.id != old.id) {
        conversion.out.shared.push((old.id, first.id));
        conversion.changed(
            old,
            format!("It is an endpoint of the MeshExternalService {name}, and loses its own host name and tags."),
        );
        return Ok(());
    }
    let endpoints = group
        .iter()
        .filter_map(|one| host_and_port(text(&one.spec["networking"]["address"])));
    let endpoints: Vec<Value> = endpoints.map(|(address, port)| json!({"address": address, "port": port})).collect();
    // Kuma served each name at two ports. An application that leaves TLS to the mesh usually calls port 80.
    let protocol = tags
        .remove(PROTOCOL)
        .map_or_else(|| "tcp".into(), |protocol| protocol.to_lowercase());
    let is_at_80 = protocol != "tcp" && (tls.is_object() || conversion.services.mesh_names.contains(&tag));
    let port = if is_at_80 { MESH_PORT } else { own_port };
    let spec = json!({"match": {"type": "HostnameGenerator", "port": port, "protocol": protocol}, "endpoints": endpoints, "tls": tls});
    let mut new = ConvertedResource {
        name,
        zone: None,
        ..ConvertedResource::replacing(old, Kind::MeshExternalService, spec)
    };
    new.labels.extend(tags.remove(ZONE).map(|zone| (EGRESS_ZONE.to_owned(), zone)));
    new.labels.extend(tags.into_iter().chain(mesh_name_labels(&tag)));
    let is_name = host.parse::<IpAddr>().is_err() && labels::is_label_value(host);
    if has_host && is_name && port == own_port && conversion.mesh.mtls != KumaMtlsMode::Off {
        new.labels.extend(host_labels("host", host));
        conversion.changed(old, format!("It answers only at port {port}, as {tag}.mesh and {host}."));
    } else {
        conversion.changed(
            old,
            format!("It answers only as {tag}.mesh:{port}. A call to {address} itself is like any other call to the outside."),
        );
    }
    push(conversion, old, new)
}

fn take_tls(rest: &mut Value) -> Value {
    if take_bool(rest, "networking.tls.enabled") != Some(true) {
        // A value that is no boolean stays, and is reported.
        if rest["networking"]["tls"].is_object() && rest["networking"]["tls"]["enabled"].is_null() {
            take(rest, "networking.tls");
        }
        return Value::Null;
    }
    let mode = (take_bool(rest, "networking.tls.skipHostnameVerification") == Some(true)).then_some("SkipSAN");
    let mut verification = json!({"mode": mode});
    for field in SOURCES.into_iter().chain(["serverName"]) {
        verification[field] = take(rest, &format!("networking.tls.{field}"));
    }
    json!({"enabled": true, "allowRenegotiation": take(rest, "networking.tls.allowRenegotiation"), "verification": verification})
}

/// Converts the certificates of a MeshExternalService, and writes it.
pub(crate) fn push(conversion: &mut Conversion<'_>, old: &KumaResource, mut new: ConvertedResource) -> Result {
    if new.spec["tls"]["enabled"] == true && new.spec["tls"]["verification"]["caCert"].is_null() {
        conversion.changed(
            old,
            "The egress verifies the server with the CAs of its machine, unless `tls.verification.mode` turns that off.",
        );
    }
    for field in SOURCES {
        if let Some(source) = new.spec.pointer_mut(&format!("/tls/verification/{field}")) {
            *source = secrets::source(conversion, old, source.take(), &field.to_lowercase())?;
        }
    }
    let identity = if conversion.mesh.mtls == KumaMtlsMode::Off {
        " and a MeshIdentity"
    } else {
        ""
    };
    conversion.changed(
        old,
        format!("It needs an egress of Ursa{identity}. The server sees the address of that egress."),
    );
    conversion.out.resources.push(new);
    Ok(())
}
