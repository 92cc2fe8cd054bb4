//! Checks that `SECURITY.md` lists each extension of Envoy that Ursa uses and that Envoy does not call hardened.
//!
//! If this fails for a new extension, look it up in Envoy's `source/extensions/extensions_metadata.yaml`. Then add it to that page, or to
//! [`HARDENED`].
use std::{collections::BTreeSet, fs};

use super::{root, sources};

/// The extensions that are stable and either robust to untrusted callers or independent of them, and packages of shared messages.
const HARDENED: &str = "access_loggers.file access_loggers.open_telemetry clusters.dynamic_forward_proxy common.aws \
    common.dynamic_forward_proxy common.ratelimit filters.common.fault \
    filters.common.set_filter_state filters.http.cors filters.http.ext_authz filters.http.fault filters.http.jwt_authn filters.http.lua \
    filters.http.ratelimit filters.http.rbac filters.http.router filters.http.upstream_codec filters.listener.original_dst \
    filters.listener.proxy_protocol filters.listener.tls_inspector filters.network.http_connection_manager filters.network.local_ratelimit \
    filters.network.ratelimit filters.network.rbac filters.network.sni_dynamic_forward_proxy filters.network.tcp_proxy \
    health_check.event_sinks.file matching.input_matchers.ip regex_engines \
    resource_monitors.downstream_connections retry.host.omit_host_metadata retry.host.previous_hosts retry.priority.previous_priorities \
    tracers.datadog tracers.zipkin transport_sockets.proxy_protocol transport_sockets.tls upstreams.http";

/// Returns the extension that a Rust path, a type URL or another word of the code names. Most are named by their protobuf package.
fn extension(word: &str) -> Option<String> {
    let word = word.replace("::", ".");
    let name = match word.as_str() {
        "CEL" => "formatter.cel",
        "allow_custom_methods:" => "allow_custom_methods",
        name if name.starts_with("envoy.tracers.") || name.starts_with("envoy.tls.") => name.strip_prefix("envoy.")?,
        path => path.split_once("envoy.extensions.")?.1.split_once(".v3")?.0,
    };
    Some(name.to_owned())
}

/// Returns the extensions that code names, also in nested imports.
fn extensions_in(code: &str) -> BTreeSet<String> {
    let (mut found, mut prefixes, mut word) = (BTreeSet::new(), Vec::new(), String::new());
    for c in code.chars() {
        if c.is_alphanumeric() || "_:.#".contains(c) {
            word.push(c);
            continue;
        }
        found.extend(extension(&word));
        match c {
            '{' => prefixes.push(if word.ends_with("::") { word } else { String::new() }),
            '}' => drop(prefixes.pop()),
            _ => {}
        }
        word = prefixes.last().cloned().unwrap_or_default();
    }
    found
}

#[test]
fn every_extension_of_envoy_is_hardened_or_listed() {
    let mut used = BTreeSet::new();
    for source in sources().iter().filter(|source| source.path.starts_with("zone-cp/")) {
        let lines = source.lines.iter().map(|(_, line)| line.trim());
        used.extend(extensions_in(
            &Vec::from_iter(lines.filter(|line| !line.starts_with("//"))).join("\n"),
        ));
    }
    let page = fs::read_to_string(root().join("SECURITY.md")).unwrap();
    let section = page
        .split("\n## ")
        .find(|section| section.starts_with("Envoy's extensions"))
        .unwrap();
    let cells = section.lines().filter_map(|row| row.split('|').nth(1));
    let listed = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2));
    let known: BTreeSet<String> = listed.chain(HARDENED.split(' ')).map(str::to_owned).collect();
    assert_eq!(used.difference(&known).next(), None, "it is used, but not listed");
    assert_eq!(known.difference(&used).next(), None, "it is listed, but not used");
}
