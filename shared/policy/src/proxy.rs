//! Policy configuration for a proxy as a whole. Source: Kuma, `BuildProxyConf` in `pkg/plugins/policies/core/rules/rules.go`.

use std::sync::Arc;

use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use crate::{merge::merge_confs, outbound::RuleOrigin, policy::ParsedPolicy, typed};

/// The merged configuration of all policies of one kind that apply to a proxy as a whole.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ProxyWideRule {
    pub conf: Arc<Value>,
    /// The policies that were merged into this rule, in rising precedence.
    pub origins: Vec<RuleOrigin>,
}

impl ProxyWideRule {
    /// Merges policies given in rising precedence. Returns `None` if none has a configuration.
    pub(crate) fn new<'a>(policies: impl Iterator<Item = &'a ParsedPolicy>) -> Option<Self> {
        let confs: Vec<(&ParsedPolicy, &Arc<Value>)> = policies.filter_map(|policy| Some((policy, policy.conf.as_ref()?))).collect();
        let origin = |(policy, _): &(&ParsedPolicy, _)| RuleOrigin {
            policy: policy.kri(),
            rule_index: 0,
        };
        Some(Self {
            conf: merge_confs(confs.iter().map(|(_, conf)| *conf))?,
            origins: confs.iter().map(origin).collect(),
        })
    }

    /// Parses the configuration into `C`, the Rust type for this policy kind. Validation ensures that this succeeds.
    pub fn conf<C: DeserializeOwned>(&self) -> Option<C> {
        typed::read(&self.conf)
    }
}
