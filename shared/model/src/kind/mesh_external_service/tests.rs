use serde_json::{Value, json};

use crate::Kind;

fn canonical(spec: Value) -> Result<Value, Vec<String>> {
    (Kind::MeshExternalService.descriptor().canonical)(spec).map_err(|v| v.0.into_iter().map(|v| v.field).collect())
}

fn wrong(spec: &Value) -> Vec<String> {
    match Kind::MeshExternalService.written(spec) {
        Ok(_) => Vec::new(),
        Err(found) => found.0.into_iter().map(|violation| violation.field).collect(),
    }
}

fn inline(value: &str) -> Value {
    json!({"type": "InsecureInline", "insecureInline": {"value": value}})
}

#[test]
fn omitted_fields_get_their_defaults() {
    assert_eq!(
        canonical(json!({"match": {"port": 443}})),
        Ok(json!({"match": {"type": "HostnameGenerator", "port": 443, "protocol": "tcp"}}))
    );
    let names = json!([{"value": "a.test"}]);
    let tls =
        canonical(json!({"match": {"port": 1, "type": ""}, "tls": {"verification": {"mode": "", "subjectAltNames": names}}})).unwrap();
    assert_eq!(
        tls["tls"],
        json!({"enabled": false, "allowRenegotiation": false,
            "verification": {"mode": "Secured", "subjectAltNames": [{"type": "Exact", "value": "a.test"}]}})
    );
}

#[test]
fn spec_with_every_field_round_trips() {
    let secret = |name: &str| json!({"type": "Secret", "secretRef": {"kind": "Secret", "name": name}});
    let whole = json!({
        "match": {"type": "HostnameGenerator", "port": 443, "protocol": "http"},
        "endpoints": [{"address": "api.example.test", "port": 443}, {"address": "192.0.2.1", "port": 8443, "priority": 1}],
        "tls": {"enabled": true, "allowRenegotiation": true, "version": {"min": "TLS12", "max": "TLS13"}, "verification": {
            "mode": "SkipSAN", "serverName": "api.example.test", "subjectAltNames": [{"type": "Prefix", "value": "api."}],
            "caCert": inline("-----BEGIN CERTIFICATE-----"), "clientCert": secret("client"), "clientKey": secret("key")}}
    });
    assert_eq!(canonical(whole.clone()), Ok(whole.clone()));
    assert_eq!(wrong(&whole), Vec::<String>::new());
}

#[test]
fn invalid_spec_error_names_the_field() {
    let of = |more: Value| {
        let mut spec = json!({"match": {"port": 443}});
        spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        spec
    };
    let checked = |with: Value| of(json!({"tls": {"enabled": true, "verification": with}}));
    let pem = "-----BEGIN CERTIFICATE-----";
    for (spec, fields) in [
        (json!({}), vec!["match"]),
        (json!({"match": {"port": 0}}), vec!["match.port"]),
        (json!({"match": {"port": 1, "protocol": "kafka"}}), vec!["match.protocol"]),
        (json!({"match": {"port": 1, "type": "Other"}}), vec!["match.type"]),
        (
            of(json!({"endpoints": [{"address": "a b", "port": 1}, {"address": "a.test", "port": 70_000}]})),
            vec!["endpoints[0].address", "endpoints[1].port"],
        ),
        (
            of(json!({"endpoints": [{"address": "0.0.0.0", "port": 1, "priority": 129}]})),
            vec!["endpoints[0].address", "endpoints[0].priority"],
        ),
        (of(json!({"endpoints": [{"address": "Under_Score.test.", "port": 1}]})), vec![]),
        (
            of(json!({"tls": {"version": {"min": "TLS13", "max": "TLS12"}}})),
            vec!["tls.version.min"],
        ),
        (of(json!({"tls": {"version": {"min": "TLS13", "max": "TLSAuto"}}})), vec![]),
        (of(json!({"tls": {"version": {"min": "SSL3"}}})), vec!["tls.version.min"]),
        (checked(json!({"mode": "None"})), vec!["tls.verification.mode"]),
        (checked(json!({"serverName": "192.0.2.1"})), vec!["tls.verification.serverName"]),
        (checked(json!({"clientCert": inline(pem)})), vec!["tls.verification.clientKey"]),
        (
            checked(json!({"clientKey": inline("-----BEGIN PRIVATE KEY-----")})),
            vec!["tls.verification.clientCert"],
        ),
        (
            checked(json!({"caCert": {"type": "File", "file": {"path": "/etc/passwd"}}})),
            vec!["tls.verification.caCert.type"],
        ),
        (
            checked(json!({"caCert": {"type": "Secret"}})),
            vec!["tls.verification.caCert.secretRef"],
        ),
        (
            checked(json!({"caCert": inline("ca.crt")})),
            vec!["tls.verification.caCert.insecureInline.value"],
        ),
        (
            checked(json!({"subjectAltNames": [{"value": ""}]})),
            vec!["tls.verification.subjectAltNames[0].value"],
        ),
        (
            of(json!({"extension": {}, "endpoints": [{"address": "?", "port": 0}]})),
            vec!["extension.type"],
        ),
        (
            of(json!({"extension": {"type": "x"}, "tls": {"verification": {"caCert": {"type": "EnvVar", "envVar": {"name": "A"}}}}})),
            vec!["tls.verification.caCert.type"],
        ),
    ] {
        assert_eq!(wrong(&spec), fields, "{spec}");
    }
}
