//! Validation of MeshLoadBalancingStrategy.

use super::{
    CrossZoneFailover, FailoverToType, HashPolicy, HashPolicyType, LoadBalancer, LoadBalancingConf, LocalZoneAffinity,
    MeshLoadBalancingStrategy,
};
use crate::{
    kind::{
        ResourceSpec,
        common::{DESTINATIONS_AND_ROUTES, TargetKind, validate_items, validate_len, validate_target_ref},
        mesh_http_route::{IntOrString, validate::validate_header_name},
    },
    validate::FieldViolations,
};

/// Maximum number of items in each list of the configuration.
const MAX_LIST: usize = 64;
/// Maximum number of affinity tags. With ten tags, the default weight of the first tag would not fit in 32 bits.
const MAX_TAGS: usize = 9;
/// Maximum length of a string in the configuration, in bytes.
const MAX_TEXT: usize = 1024;
/// Maximum size of a hash ring. `MAX_TABLE` is the maximum size of a Maglev table.
const MAX_RING: u32 = 8_000_000;
const MAX_TABLE: u32 = 5_000_011;

fn validate_name(at: String, name: &str, out: &mut FieldViolations) {
    if name.is_empty() || name.len() > MAX_TEXT {
        out.add(at, format!("must have 1 to {MAX_TEXT} bytes"));
    }
}

fn is_prime(n: u32) -> bool {
    n >= 2 && (2..).take_while(|d| d * d <= n).all(|d| !n.is_multiple_of(d))
}

impl LocalZoneAffinity {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        let at = format!("{at}.affinityTags");
        let tags = self.affinity_tags.as_deref().unwrap_or_default();
        validate_len(&at, tags, MAX_TAGS, out);
        for (i, tag) in tags.iter().enumerate() {
            if tag.key.is_empty() {
                out.add(format!("{at}[{i}].key"), "must not be empty");
            }
            if tag.weight == Some(0) {
                out.add(format!("{at}[{i}].weight"), "must be greater than: 0");
            }
        }
        let weighted = tags.iter().filter(|tag| tag.weight.is_some()).count();
        let sum: u64 = tags.iter().filter_map(|tag| tag.weight).map(u64::from).sum();
        if weighted != 0 && weighted != tags.len() {
            out.add(at, "all or none affinity tags should have weight");
        } else if sum >= u64::from(u32::MAX) {
            out.add(at, "the sum of all weights must fit into 32 bits");
        }
    }
}

impl CrossZoneFailover {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        let failover = self.failover.as_deref().unwrap_or_default();
        validate_len(&format!("{at}.failover"), failover, MAX_LIST, out);
        for (i, rule) in failover.iter().enumerate() {
            let at = format!("{at}.failover[{i}]");
            if let Some(from) = &rule.from {
                let at = format!("{at}.from.zones");
                if from.zones.is_empty() {
                    out.add(&at, "must not be empty");
                }
                for (j, _) in from.zones.iter().enumerate().filter(|(_, zone)| zone.is_empty()) {
                    out.add(format!("{at}[{j}]"), "must not be empty");
                }
            }
            let has_zones = rule.to.zones.as_ref().is_some_and(|zones| !zones.is_empty());
            let takes_zones = matches!(rule.to.kind, FailoverToType::Only | FailoverToType::AnyExcept);
            if has_zones != takes_zones {
                let not = if takes_zones { "not " } else { "" };
                out.add(
                    format!("{at}.to.zones"),
                    format!("must {not}be empty when type is {:?}", rule.to.kind),
                );
            }
        }
        if let Some(threshold) = &self.failover_threshold {
            let at = format!("{at}.failoverThreshold.percentage");
            threshold.percentage.validate_percentage(&at, out);
            if threshold.percentage.millionths() == Some(0) {
                out.add(at, "must be greater than 0");
            }
        }
    }
}

impl LoadBalancer {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        if let Some(least) = &self.least_request {
            if least.choice_count.is_some_and(|n| n < 2) {
                out.add(format!("{at}.leastRequest.choiceCount"), "must be greater than or equal to 2");
            }
            let bias = format!("{at}.leastRequest.activeRequestBias");
            match least.active_request_bias.as_ref().map(IntOrString::millionths) {
                Some(None) => out.add(bias, "string must be a valid number"),
                Some(Some(..0)) => out.add(bias, "must be greater than or equal to: 0"),
                _ => {}
            }
        }
        if let Some(ring) = &self.ring_hash {
            for (field, size) in [("minRingSize", ring.min_ring_size), ("maxRingSize", ring.max_ring_size)] {
                if size.is_some_and(|n| !(1..=MAX_RING).contains(&n)) {
                    out.add(format!("{at}.ringHash.{field}"), format!("must be in the range [1, {MAX_RING}]"));
                }
            }
            if let (Some(min), Some(max)) = (ring.min_ring_size, ring.max_ring_size)
                && min > max
            {
                out.add(format!("{at}.ringHash.minRingSize"), "must not be greater than maxRingSize");
            }
        }
        let table = self.maglev.as_ref().and_then(|maglev| maglev.table_size);
        if table.is_some_and(|n| n > MAX_TABLE || !is_prime(n)) {
            out.add(format!("{at}.maglev.tableSize"), format!("must be a prime up to {MAX_TABLE}"));
        }
    }
}

impl HashPolicy {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        let mut undefined = |field: &str| out.add(format!("{at}.{field}"), "must be defined");
        match self.kind {
            HashPolicyType::Header if self.header.is_none() => undefined("header"),
            HashPolicyType::Cookie if self.cookie.is_none() => undefined("cookie"),
            HashPolicyType::Connection if self.connection.is_none() => undefined("connection"),
            HashPolicyType::QueryParameter if self.query_parameter.is_none() => undefined("queryParameter"),
            HashPolicyType::FilterState if self.filter_state.is_none() => undefined("filterState"),
            _ => {}
        }
        if let Some(header) = &self.header {
            validate_header_name(&format!("{at}.header.name"), &header.name.to_ascii_lowercase(), out);
        }
        if let Some(cookie) = &self.cookie {
            // The cookie's name and path are written into the `set-cookie` response header, so they must be valid there.
            validate_header_name(&format!("{at}.cookie.name"), &cookie.name.to_ascii_lowercase(), out);
            let is_path = |path: &String| path.starts_with('/') && path.len() <= MAX_TEXT;
            let is_written = |path: &String| path.bytes().all(|c| c == b' ' || c.is_ascii_graphic() && c != b';');
            if cookie.path.as_ref().is_some_and(|path| !is_path(path) || !is_written(path)) {
                out.add(format!("{at}.cookie.path"), "must be an absolute path of ASCII characters but ';'");
            }
        }
        if let Some(parameter) = &self.query_parameter {
            validate_name(format!("{at}.queryParameter.name"), &parameter.name, out);
        }
        if let Some(state) = &self.filter_state {
            validate_name(format!("{at}.filterState.key"), &state.key, out);
        }
    }
}

impl LoadBalancingConf {
    fn validate(&self, at: &str, target: TargetKind, out: &mut FieldViolations) {
        if target == TargetKind::MeshHTTPRoute {
            for (field, is_set) in [
                ("loadBalancer", self.load_balancer.is_some()),
                ("localityAwareness", self.locality_awareness.is_some()),
            ] {
                if is_set {
                    out.add(
                        format!("{at}.{field}"),
                        "field is not allowed when targetRef.kind is MeshHTTPRoute, only hashPolicies is supported",
                    );
                }
            }
        } else {
            if let Some(balancer) = &self.load_balancer {
                balancer.validate(&format!("{at}.loadBalancer"), out);
            }
            let locality = self.locality_awareness.as_ref();
            if let Some(local) = locality.and_then(|locality| locality.local_zone.as_ref()) {
                local.validate(&format!("{at}.localityAwareness.localZone"), out);
            }
            if let Some(cross) = locality.and_then(|locality| locality.cross_zone.as_ref()) {
                let at = format!("{at}.localityAwareness.crossZone");
                if target == TargetKind::MeshService {
                    out.add(&at, "must not be set: MeshService traffic is local");
                }
                cross.validate(&at, out);
            }
        }
        let policies = self.hash_policies.as_deref().unwrap_or_default();
        validate_len(&format!("{at}.hashPolicies"), policies, MAX_LIST, out);
        for (i, policy) in policies.iter().enumerate() {
            policy.validate(&format!("{at}.hashPolicies[{i}]"), out);
        }
    }
}

impl ResourceSpec for MeshLoadBalancingStrategy {
    fn validate(&self, out: &mut FieldViolations) {
        if let Some(target) = &self.target_ref {
            validate_target_ref("targetRef", target, &[TargetKind::Mesh, TargetKind::Dataplane], false, out);
        }
        validate_items("to", &self.to, &DESTINATIONS_AND_ROUTES, out, |to, at, out| {
            to.default.validate(at, to.target_ref.kind, out);
        });
    }
}
