//! Converts a Mesh. Its settings become an identity and policies.
use serde_json::{Value, json};
use ursa_model::{
    Kind, Labels,
    kind::mesh::{LOAD_BALANCER, POD_PORTS, PORT_PROTOCOLS, TRACE_CONVENTION},
    kuma_tags,
    read::nearest,
};

use crate::{
    conversion::Conversion,
    fields::{Result, finish, leaves, scalar, take, take_bool, take_labels, take_list, take_number, take_text},
    mesh::KumaMtlsMode,
    model::{ConversionStatus, ConvertedResource, KumaResource},
    policy, secrets,
};

/// The name of the resources that replace the settings.
const NAME: &str = "kuma-2";
/// The fields of a Mesh that protect. An unused field with a similar name fails the conversion.
const PROTECTIONS: [&str; 7] = [
    "mtls",
    "enabledBackend",
    "outbound",
    "passthrough",
    "constraints",
    "zoneEgress",
    "defaultForbidMeshExternalServiceAccess",
];
/// The other fields of a Mesh that stay unused if their values have the wrong type.
const OTHER_FIELDS: [&str; 9] = [
    "backends",
    "enabledBackend",
    "localityAwareLoadBalancing",
    "meshServices",
    "metrics",
    "mode",
    "networking",
    "routing",
    "skipCreatingInitialPolicies",
];

pub(crate) fn convert(conversion: &mut Conversion<'_>, old: &KumaResource) -> Result {
    let mut rest = old.spec.clone();
    let skipped = take_list(&mut rest, "skipCreatingInitialPolicies");
    if !skipped.contains(&json!("*")) && old.created.is_none() {
        conversion.changed(old, "Ursa's default policies replace Kuma's: requests have no timeout of 15 s, connections no limit of 1,024, and a 503 is not retried. To keep Kuma's, convert an export.");
    } else {
        conversion.changed(old, "Where no policy sets a timeout or a limit, Ursa's defaults apply.");
    }
    let mut mesh = ConvertedResource::replacing(
        old,
        Kind::Mesh,
        json!({"skipCreatingInitialPolicies": Some(skipped).filter(|all| !all.is_empty())}),
    );
    mesh.labels.insert("ursa.io/service-tags".into(), "true".into());
    // Kuma reads no protocol from a port's name.
    mesh.labels.insert(PORT_PROTOCOLS.into(), "declared".into());
    mesh.labels.insert(TRACE_CONVENTION.into(), "kuma".into());
    mesh.labels.insert(LOAD_BALANCER.into(), "round-robin".into());
    // No permission of Kuma opens a port without a Service. Source: Kuma 2.14, `useStrictInboundPorts` in `pkg/xds/generator`.
    if conversion.mesh.mtls != KumaMtlsMode::Off {
        mesh.labels.insert(POD_PORTS.into(), "services".into());
    }
    if matches!(conversion.mesh.mtls, KumaMtlsMode::Strict | KumaMtlsMode::Identity) {
        conversion.changed(old, "Strict mutual TLS closes each port without a Service or an inbound, as Kuma 2.14 does by default. If your Kuma leaves such a port open, give it a Service.");
    }
    conversion.out.resources.push(ConvertedResource { zone: None, ..mesh });
    let old = &KumaResource {
        name: NAME.into(),
        zone: None,
        labels: Labels::new(),
        ..old.clone()
    };

    if let Some(backend) = take_backend(conversion, old, &mut rest, "mtls")? {
        identity(conversion, old, backend)?;
    }
    if conversion.mesh.mtls == KumaMtlsMode::Strict && take_text(&mut rest, "mtls.mode").is_some() {
        conversion.changed(
            old,
            "`mtls.mode` is left out, so mutual TLS is strict. Kuma reads only the `mode` of a backend.",
        );
    }
    take_bool(&mut rest, "mtls.skipValidation");
    if take_bool(&mut rest, "networking.outbound.passthrough") == Some(false) {
        // `None` would also switch off the entries of the mesh's own policies.
        let mode = if conversion.all("MeshPassthrough").is_empty() {
            "None"
        } else {
            "Matched"
        };
        policy::convert(
            conversion,
            old,
            Kind::MeshPassthrough,
            json!({"default": {"passthroughMode": mode}}),
        )?;
        conversion.changed(old, "A MeshPassthrough blocks calls to the outside, and also to the API of Kubernetes. A machine must redirect all traffic, as with `--capture-all`.");
    }
    let backend = take_backend(conversion, old, &mut rest, "metrics");
    if let Err(reason) = backend.and_then(|backend| backend.map_or(Ok(()), |backend| metrics(conversion, old, backend))) {
        conversion.by_hand(old, format!("{reason} Or write a MeshMetric."));
    }
    for (section, kind) in [("logging", "TrafficLog"), ("tracing", "TrafficTrace")] {
        if !take(&mut rest, section).is_null() && conversion.all(kind).is_empty() {
            conversion.changed(old, format!("`{section}` is left out, because no {kind} of the input uses it."));
        }
    }
    take_text(&mut rest, "meshServices.mode");
    // The conversion of permissions reads this field.
    take_bool(&mut rest, "routing.defaultForbidMeshExternalServiceAccess");
    if take_bool(&mut rest, "routing.zoneEgress") == Some(true) {
        conversion.changed(
            old,
            "Calls to other zones go directly to their ingresses. Only calls to external services pass an egress.",
        );
    }
    let is_local_first = take_bool(&mut rest, "routing.localityAwareLoadBalancing");
    if is_local_first == Some(false) || (is_local_first.is_none() && conversion.mesh.is_multi_zone) {
        conversion.changed(
            old,
            "Calls prefer their own zone. To spread them, set `localityAwareness.disabled` in a MeshLoadBalancingStrategy.",
        );
    }
    if !leaves(&take(&mut rest, "constraints"), "").is_empty() {
        conversion.out.note(
            old.id,
            ConversionStatus::Unsafe,
            "Ursa has no `constraints`: limit who may join by tokens and by the rights in Kubernetes, then remove the field.",
        );
    }
    for (path, _) in leaves(&rest, "") {
        let resembles = |field: &str, known: &[&str]| nearest(field, known).is_some();
        let is_moot = path.starts_with("metrics") || (path.starts_with("mtls.") && conversion.mesh.mtls == KumaMtlsMode::Strict);
        let reason = format!("Cannot convert `{path}`: correct or remove that.");
        if !is_moot && path.split('.').any(|field| resembles(field, &PROTECTIONS)) {
            conversion.out.note(old.id, ConversionStatus::Unsafe, reason);
        } else if resembles(path.rsplit('.').next().unwrap_or_default(), &OTHER_FIELDS) {
            conversion.by_hand(old, reason);
        } else {
            conversion.ignored(old, &path);
        }
    }
    Ok(())
}

/// Takes the backends of `section`, and returns the enabled one.
fn take_backend(conversion: &mut Conversion<'_>, old: &KumaResource, rest: &mut Value, section: &str) -> Result<Option<Value>> {
    let name = take_text(rest, &format!("{section}.enabledBackend"));
    let all = take_list(rest, &format!("{section}.backends"));
    if all.len() > usize::from(name.is_some()) {
        conversion.same(old, format!("The backends of `{section}` that are not enabled are left out."));
    }
    let Some(name) = name else { return Ok(None) };
    let found = all.into_iter().find(|backend| scalar(&backend["name"]).as_ref() == Some(&name));
    found
        .map(Some)
        .ok_or_else(|| format!("`{section}.backends` lacks the enabled backend {name}: add it."))
}

fn identity(conversion: &mut Conversion<'_>, old: &KumaResource, mut rest: Value) -> Result {
    let [name, provider, mode] = ["name", "type", "mode"].map(|field| take_text(&mut rest, field).unwrap_or_default());
    let expiry = take_text(&mut rest, "dpCert.rotation.expiration").map(|expiry| json!({"expiry": in_hours(&expiry)}));
    let mut bundled = json!({"insecureAllowSelfSigned": true, "certificateParameters": expiry});
    let builtin = ["cert", "key"].map(|part| format!("{}.ca-builtin-{part}-{name}", old.mesh));
    let issuer = if provider == "certmanager" {
        take(&mut rest, "conf.issuerRef")
    } else {
        Value::Null
    };
    let sources = match provider.as_str() {
        "certmanager" if issuer.is_object() => {
            conversion.changed(old, "The issuer must now sign a CA for each zone, and not each proxy's certificate. Set `certManager.enabled` in the zone's chart, and copy an Issuer into its namespace.");
            None
        }
        "provided" => Some(["conf.cert", "conf.key"].map(|field| take(&mut rest, field))),
        "builtin" if builtin.iter().all(|name| conversion.find("Secret", name).is_some()) => {
            take(&mut rest, "conf.caCert");
            Some(builtin.map(|name| json!({"secret": name})))
        }
        "builtin" => {
            conversion.changed(old, "The input lacks Kuma's CA, so Ursa makes its own, and sidecars of Kuma and Ursa cannot call each other. To move without downtime, convert the output of `ursactl migrate export`.");
            None
        }
        other => {
            take(&mut rest, "conf");
            conversion.by_hand(
                old,
                format!("The CA of type `{other}` is not converted, so Ursa makes its own: set the `provider` of the MeshIdentity {NAME}."),
            );
            None
        }
    };
    match sources {
        Some([certificate, key]) => {
            if let Some(pem) = secrets::content(conversion, &certificate) {
                let trust = json!({"trustDomain": old.mesh, "caBundles": [{"type": "Pem", "pem": {"value": pem}}]});
                conversion
                    .out
                    .resources
                    .push(ConvertedResource::beside(old, Kind::MeshTrust, NAME, trust));
                bundled["meshTrustCreation"] = json!("Disabled");
            }
            bundled["ca"]["certificate"] = secrets::source(conversion, old, certificate, "ca-cert")?;
            bundled["ca"]["privateKey"] = secrets::source(conversion, old, key, "ca-key")?;
        }
        None => bundled["autogenerate"] = json!({"enabled": true}),
    }
    for (path, _) in leaves(&rest, "mtls.backends") {
        conversion.changed(old, format!("`{path}` has no equal, and is left out."));
    }
    if !["", "STRICT", "PERMISSIVE", "0", "1"].contains(&mode.as_str()) {
        conversion.changed(old, format!("The mode `{mode}` is unknown, so `STRICT` is assumed."));
    }
    if !conversion.all("MeshIdentity").is_empty() {
        conversion.by_hand(
            old,
            format!("The mesh has both `mtls` and a MeshIdentity. If that one selects all proxies, remove the MeshIdentity {NAME}."),
        );
    }
    let provider = match issuer.is_object() {
        true => {
            json!({"type": "Extension", "extension": {"name": provider, "config": {"issuerRef": issuer, "certificateParameters": expiry}}})
        }
        false => json!({"type": "Bundled", "bundled": bundled}),
    };
    let spec = json!({
        "selector": {"dataplane": {"matchLabels": {}}},
        "spiffeID": {"trustDomain": old.mesh, "path": kuma_tags::PATH},
        "provider": provider,
    });
    conversion
        .out
        .resources
        .push(ConvertedResource::beside(old, Kind::MeshIdentity, NAME, spec));
    // Kuma's sidecars call with TLS 1.2.
    let mode = (conversion.mesh.mtls == KumaMtlsMode::Permissive).then_some("Permissive");
    let conf = json!({"mode": mode, "tlsVersion": {"min": "TLS12", "max": "TLS13"}});
    policy::convert(conversion, old, Kind::MeshTLS, json!({"rules": [{"default": conf}]}))
}

/// Converts days, weeks and years, which Kuma accepts here, into hours.
fn in_hours(duration: &str) -> String {
    let hours = [('d', 24), ('w', 7 * 24), ('y', 365 * 24)]
        .into_iter()
        .find_map(|(unit, hours)| duration.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(hours));
    hours.map_or_else(|| duration.to_owned(), |hours| format!("{hours}h"))
}

/// Converts a metrics backend into a MeshMetric.
fn metrics(conversion: &mut Conversion<'_>, old: &KumaResource, mut rest: Value) -> Result {
    take_text(&mut rest, "name");
    take_text(&mut rest, "type");
    let is_plain = take_bool(&mut rest, "conf.skipMTLS") == Some(true) || conversion.mesh.mtls == KumaMtlsMode::Off;
    let mode = match take_text(&mut rest, "conf.tls.mode").as_deref() {
        Some("providedTLS") => "ProvidedTLS",
        Some("disabled") => "Disabled",
        _ if is_plain => "Disabled",
        _ => "ActiveMTLSBackend",
    };
    take_labels(&mut rest, "conf.tags");
    conversion.changed(
        old,
        "Envoy's metrics name clusters and listeners differently, and no permission selects the metrics port by its tags.",
    );
    let (port, path) = (
        take_number(&mut rest, "conf.port").unwrap_or(5670),
        take_text(&mut rest, "conf.path").unwrap_or_else(|| "/metrics".into()),
    );
    let mut conf = json!({"backends": [{"type": "Prometheus", "prometheus": {"port": port, "path": path, "tls": {"mode": mode}}}]});
    let mut applications = take_list(&mut rest, "conf.aggregate");
    applications.retain_mut(|application| take_bool(application, "enabled") != Some(false));
    conf["applications"] = json!(Some(applications).filter(|all| !all.is_empty()));
    let profiles = match take_text(&mut rest, "conf.envoy.filterRegex") {
        Some(pattern) => json!({"appendProfiles": [{"name": "None"}], "include": [{"type": "Regex", "match": pattern}]}),
        None => json!({"appendProfiles": [{"name": "All"}]}),
    };
    conf["sidecar"] = json!({"includeUnused": take_bool(&mut rest, "conf.envoy.usedOnly") != Some(true), "profiles": profiles});
    finish(&rest, "metrics.backends")?;
    policy::convert(conversion, old, Kind::MeshMetric, json!({"default": conf}))
}
