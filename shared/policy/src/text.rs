//! Serializes KRIs as strings, so that the results of policy matching can be hashed.

use std::collections::BTreeMap;

use serde::{Serialize, Serializer};
use ursa_model::Kri;

pub(crate) fn kri<S: Serializer>(kri: &Kri, s: S) -> Result<S::Ok, S::Error> {
    s.collect_str(kri)
}

pub(crate) fn kri_keys<V: Serialize, S: Serializer>(map: &BTreeMap<Kri, V>, s: S) -> Result<S::Ok, S::Error> {
    s.collect_map(map.iter().map(|(k, v)| (k.to_string(), v)))
}
