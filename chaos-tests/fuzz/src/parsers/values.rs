//! Fuzz targets for short values: durations, names, identities, and the settings of the transparent proxy.
use ursa_fuzz::{FuzzCheckResult, FuzzTarget, ParseOutcome};
use ursa_model::duration::GoDuration;
use ursa_model::{Kri, ZoneName};
use ursa_pki::node::ClusterName;
use ursa_pki::{SpiffeId, TrustDomain};
use ursa_redirect::Config;
use ursa_redirect::values::{AddressRange, InterfaceName, IpNetwork, PortExclusion, PortRange, UidRange, UnixUser};
use ursa_runtime::document;

use super::{of_text, read_and_shown, same, texts};

/// Parses `text` with each parser in `types`. The text is accepted if any parser accepts it. Otherwise the result joins the rejection
/// reasons of all parsers.
fn any_of(text: &str, types: &[fn(&str) -> FuzzCheckResult]) -> FuzzCheckResult {
    let mut reasons = String::new();
    let mut is_accepted = false;
    for read in types {
        match read(text)? {
            ParseOutcome::Accepted => is_accepted = true,
            ParseOutcome::Refused(why) => reasons += &why,
        }
    }
    Ok(if is_accepted {
        ParseOutcome::Accepted
    } else {
        ParseOutcome::Refused(reasons)
    })
}

pub fn values() -> FuzzTarget {
    const TYPES: [fn(&str) -> FuzzCheckResult; 6] = [
        read_and_shown::<GoDuration>,
        read_and_shown::<Kri>,
        read_and_shown::<ZoneName>,
        read_and_shown::<TrustDomain>,
        read_and_shown::<SpiffeId>,
        read_and_shown::<ClusterName>,
    ];
    FuzzTarget {
        seeds: texts(&[
            "1h30m0.5s",
            "250ms",
            "kri_msvc_default_west__backend_http",
            "east",
            "default.east.mesh.local",
            "spiffe://default.east.mesh.local/workload/frontend",
        ]),
        words: "ns us µs ms kri_ spiffe:// msvc mhttpr",
        check: of_text(|text| any_of(text, &TYPES)),
    }
}

/// Checks that an accepted value cannot break out of its element in an nftables set.
fn is_one_element(text: &str, shown: Option<String>) -> Result<(), String> {
    match shown.filter(|shown| shown.contains(['{', '}', ';', '"', '\'', '\n', '\\', '#', '$'])) {
        Some(shown) => Err(format!("{text:?} would be {shown:?} in the ruleset")),
        None => Ok(()),
    }
}

fn settings(text: &str) -> FuzzCheckResult {
    let document = match document::from_yaml(text) {
        Ok(document) => document,
        Err(why) => return Ok(ParseOutcome::Refused(why)),
    };
    let config: Config = match serde_json::from_value(document) {
        Ok(config) => config,
        Err(why) => return Ok(ParseOutcome::refused(why)),
    };
    let written = serde_json::to_value(&config).map_err(|error| format!("accepted settings cannot be written: {error}"))?;
    let again = serde_json::from_value(written).map_err(|error| format!("written settings are refused: {error}"))?;
    same("settings", &config, &again).map(|()| ParseOutcome::Accepted)
}

pub fn redirection() -> FuzzTarget {
    const TYPES: [fn(&str) -> FuzzCheckResult; 8] = [
        read_and_shown::<PortRange>,
        read_and_shown::<UidRange>,
        read_and_shown::<IpNetwork>,
        read_and_shown::<AddressRange>,
        read_and_shown::<PortExclusion>,
        read_and_shown::<InterfaceName>,
        read_and_shown::<UnixUser>,
        settings,
    ];
    FuzzTarget {
        seeds: texts(&[
            "3000-3010",
            "10.0.0.0/8",
            "fd00::/8",
            "10.0.0.1-10.0.0.9",
            "tcp:3000-5000:106-108",
            "eth0",
            "kuma-dp",
            r#"{"inbound_ports":["80","3000-3010"],"exclude_outbound_ips":["10.0.0.0/8"],"exclude_outbound_ports_for_uids":["tcp:53:106"],"redirect_dns":true}"#,
        ]),
        words: "tcp udp :: 65535 65536 4294967295 lo inbound_ports capture_all other_sidecars users",
        check: of_text(|text| {
            let shown = |shown: Option<String>| is_one_element(text, shown);
            shown(text.parse::<PortRange>().ok().map(|value| value.to_string()))?;
            shown(text.parse::<IpNetwork>().ok().map(|value| value.to_string()))?;
            shown(text.parse::<AddressRange>().ok().map(|value| value.to_string()))?;
            shown(text.parse::<InterfaceName>().ok().map(|value| value.to_string()))?;
            any_of(text, &TYPES)
        }),
    }
}
