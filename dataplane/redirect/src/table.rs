//! Reads Ursa's nftables table, as it is in the kernel, from the JSON output of nft. Source: `libnftables-json(5)`.
use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::ruleset::{DnsQueryFilter, note};

/// The nftables sets that the table's checksum ignores: the two sets that the commands `dns on` and `dns off` change, `notes`, which
/// stores the checksum itself, and the sets that rules fill.
const CHANGING: [&str; 7] = ["dns4", "dns6", "notes", "unrouted", "published", "own4", "own6"];

/// Ursa's nftables table, as read from the kernel.
#[derive(Clone, Debug)]
pub(crate) struct Table {
    /// Elements of sets, and of maps as `key : value`, in order.
    sets: BTreeMap<String, Vec<String>>,
    /// Checksum of the chains, the rules and the sets that are not in `CHANGING`.
    sum: u32,
    /// Version of the nft that listed the table. Another version may format it differently.
    version: String,
}

impl Table {
    /// Parses the output of `nft -j list table`.
    pub(crate) fn read(objects: &[Value]) -> Self {
        let mut sets = BTreeMap::new();
        let mut sum = Sum::new();
        let mut version = String::new();
        for (kind, object) in objects.iter().filter_map(Value::as_object).flatten() {
            let name = object.get("name").and_then(Value::as_str).unwrap_or_default();
            match kind.as_str() {
                "metainfo" => version = text(object.get("version").unwrap_or(&Value::Null)),
                "set" | "map" => {
                    let elements = object.get("elem").and_then(Value::as_array);
                    let mut elements: Vec<String> = elements.into_iter().flatten().map(text).collect();
                    // Sort the elements, because the kernel lists them in no fixed order.
                    elements.sort_by_key(|element| (element.len(), element.clone()));
                    if !CHANGING.contains(&name) {
                        sum.add(name);
                        elements.iter().for_each(|element| sum.add(element));
                    }
                    sets.insert(name.to_owned(), elements);
                }
                "chain" | "rule" => sum.add_object(object),
                _ => {}
            }
        }
        Self { sets, sum: sum.0, version }
    }

    /// The elements of a set or map.
    pub(crate) fn set(&self, name: &str) -> &[String] {
        self.sets.get(name).map(Vec::as_slice).unwrap_or_default()
    }

    /// Returns the elements of the IPv4 set `four` and of the IPv6 set `six`.
    pub(crate) fn both(&self, four: &str, six: &str) -> Vec<String> {
        [self.set(four), self.set(six)].concat()
    }

    /// Keys and values of a map.
    pub(crate) fn map(&self, name: &str) -> impl Iterator<Item = (&str, u16)> {
        let entries = self.set(name).iter().filter_map(|entry| entry.split_once(" : "));
        entries.filter_map(|(key, value)| Some((key, value.parse().ok()?)))
    }

    /// Whether the table's set `notes` contains this marker string.
    pub(crate) fn has_note(&self, note: &str) -> bool {
        self.set("notes").iter().any(|there| there == note)
    }

    /// Returns two marker strings for the table's set `notes`: the table's current checksum, and the version of nft.
    pub(crate) fn notes(&self) -> Vec<String> {
        vec![
            format!("{}{:08x}", note::SUM, self.sum),
            format!("{}{}", note::VERSION, self.version),
        ]
    }

    /// Whether the table changed since it was installed. Returns `false` if another nft version wrote the checksum.
    pub(crate) fn is_altered(&self) -> bool {
        let [sum, version] = &self.notes()[..] else { return false };
        let is_noted = self.set("notes").iter().any(|note| note.starts_with(note::SUM));
        !is_noted || self.has_note(version) && !self.has_note(sum)
    }

    /// Whether the redirection of new connections has ended.
    pub(crate) fn is_off(&self) -> bool {
        self.has_note(note::OFF)
    }

    /// Returns the local ports on which the sidecars receive redirected connections.
    pub(crate) fn sidecars(&self) -> BTreeSet<u16> {
        let maps = ["outbound", "users", "ports"].into_iter().flat_map(|name| self.map(name));
        let noted = self.set("sidecars").iter().filter_map(|port| port.parse().ok());
        maps.map(|(_, port)| port).chain(noted).collect()
    }

    /// Which DNS queries the resolver should get, according to the settings that the table was made from.
    pub(crate) fn queries(&self, nameservers: impl FnOnce() -> Vec<std::net::IpAddr>) -> DnsQueryFilter {
        if self.has_note(note::ALL_DNS) {
            let free = self.both("free_to4", "free_to6");
            DnsQueryFilter::AllBut(free.iter().filter_map(|addresses| addresses.parse().ok()).collect())
        } else {
            DnsQueryFilter::To(nameservers())
        }
    }
}

/// Formats an element in nft's syntax.
fn text(value: &Value) -> String {
    let within = |key: &str| value.get(key);
    let joined = |items: &[Value], separator: &str| items.iter().map(text).collect::<Vec<_>>().join(separator);
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) => joined(items, " : "),
        Value::Object(_) => {
            if let Some(Value::Array(ends)) = within("range") {
                joined(ends, "-")
            } else if let Some(Value::Array(parts)) = within("concat") {
                joined(parts, " . ")
            } else if let Some(prefix) = within("prefix") {
                let part = |key: &str| prefix.get(key).map(text).unwrap_or_default();
                format!("{}/{}", part("addr"), part("len"))
            } else if let Some(inner) = within("elem").and_then(|element| element.get("val")) {
                // The element has a comment, a counter or a timeout.
                text(inner)
            } else {
                value.to_string()
            }
        }
        other => other.to_string(),
    }
}

/// An FNV-1a checksum. It detects accidental changes, not forgery: anyone who can change the table can also change the stored checksum.
struct Sum(u32);

impl Sum {
    fn new() -> Self {
        Self(0x811c_9dc5)
    }

    fn add(&mut self, text: &str) {
        for byte in text.bytes().chain([0]) {
            self.0 = (self.0 ^ u32::from(byte)).wrapping_mul(0x0100_0193);
        }
    }

    /// Adds an nftables rule or chain to the checksum. Its `handle` is left out, because the kernel assigns that number.
    fn add_object(&mut self, object: &Value) {
        let entries = object.as_object().into_iter().flatten();
        let mut entries: Vec<_> = entries
            .filter(|(key, _)| *key != "handle")
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        // Sort the entries, because serde_json's key order depends on the features that other crates enable.
        entries.sort_unstable();
        entries.iter().for_each(|entry| self.add(entry));
    }
}
