//! Caches the result of parsing a policy's JSON configuration into its Rust type. Many proxies share a rule, and each proxy reads the rule
//! for every destination and route.

use std::{
    any::Any,
    fmt,
    sync::{Arc, OnceLock},
};

use serde::de::DeserializeOwned;
use serde_json::Value;

/// A type that a policy configuration can be parsed into.
pub trait TypedPolicyConf: DeserializeOwned + Clone + Send + Sync + 'static {}

impl<C: DeserializeOwned + Clone + Send + Sync + 'static> TypedPolicyConf for C {}

/// A cache for one parsed configuration. It holds only derived data, so all instances compare equal.
#[derive(Clone, Default)]
pub(crate) struct ParsedConfCache(OnceLock<Option<Arc<dyn Any + Send + Sync>>>);

impl ParsedConfCache {
    /// Returns the cached value, calling `read` on first use. Only the first requested type is cached; other types are read each time.
    pub(crate) fn get<C: TypedPolicyConf>(&self, read: impl Fn() -> Option<C>) -> Option<C> {
        let first = self
            .0
            .get_or_init(|| read().map(|conf| Arc::new(conf) as Arc<dyn Any + Send + Sync>));
        match first.as_ref()?.downcast_ref::<C>() {
            Some(conf) => Some(conf.clone()),
            None => read(),
        }
    }
}

impl fmt::Debug for ParsedConfCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ParsedConfCache")
    }
}

impl PartialEq for ParsedConfCache {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

/// Parses a configuration. Validation ensures that this succeeds for a merged configuration.
pub(crate) fn read<C: DeserializeOwned>(conf: &Value) -> Option<C> {
    C::deserialize(conf).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn conf_is_cached_only_for_the_first_requested_type() {
        let (typed, conf) = (ParsedConfCache::default(), json!({"a": 1}));
        let first: Option<std::collections::BTreeMap<String, u32>> = typed.get(|| read(&conf));
        assert_eq!(first.unwrap()["a"], 1);
        let again: Option<std::collections::BTreeMap<String, u32>> = typed.get(|| panic!("read again"));
        assert_eq!(again.unwrap()["a"], 1);
        assert_eq!(typed.get::<Value>(|| read(&conf)), Some(conf));
        let none = ParsedConfCache::default();
        assert_eq!(none.get::<u32>(|| read(&json!("x"))), None);
    }
}
