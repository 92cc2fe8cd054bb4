//! `ursactl migrate status`: lists the proxies that are left at Kuma, and the stand-ins that are wrong.
use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use serde_json::json;
use ursa_ctl_client::error::Result;
use ursa_diagnosis::listed;
use ursa_model::kuma_tags;

use super::planes::{self, AT_URSA, Proxy};
use crate::access::MeshArgs;
use crate::clusters::waiting::require;
use crate::output::OutputArgs;
use crate::resource::{NAMESPACE, ZONE, display_name, reported_workload};
use crate::table::{Cell, Table};
use crate::terminal::{Paint, print, width};

#[derive(Args, Clone, Debug)]
pub struct MoveStatusArgs {
    /// At a zone of machines: compare with this context of Kuma's zone, and fail if a stand-in is missing or wrong
    #[arg(long, value_name = "CONTEXT")]
    kuma: Option<String>,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    pub place: MeshArgs,
}

impl MoveStatusArgs {
    pub fn run(&self) -> Result<()> {
        let (mut ursa, mesh) = self.place.open()?;
        let is_global = planes::is_global(&mut ursa)?;
        let proxies = planes::proxies(&mut ursa, &mesh)?;
        let mut groups = BTreeMap::<[&str; 3], (usize, Vec<&str>)>::new();
        for proxy in proxies.values().filter(|proxy| proxy.is_stand_in() || has_tags(proxy)) {
            let key = [proxy.label(ZONE), proxy.label(NAMESPACE), reported_workload(&proxy.resource)];
            let (moved, left) = groups.entry(key).or_default();
            match proxy.is_stand_in() {
                true => left.push(display_name(&proxy.resource)),
                false => *moved += 1,
            }
        }
        let mut table = Table::new(["ZONE", "NAMESPACE", "WORKLOAD", "MOVED", "LEFT AT KUMA"]).with_text();
        for (key, (moved, left)) in groups.iter().filter(|(_, (_, left))| !left.is_empty()) {
            table.row(key.iter().map(Cell::from).chain([moved.to_string().into(), left.join(", ").into()]));
        }
        if !table.is_empty() && !self.output.is_data() {
            print(&table.without_empty().render(width(), Paint::stdout()))?;
        }
        if let Some(context) = &self.kuma {
            let mut kuma = planes::open_kuma(&mut ursa, &self.place.access, context)?;
            let found = problems(&proxies, &planes::proxies(&mut kuma, &mesh)?);
            require(found.is_empty(), found.join("\n"))?;
        }
        let (moved, left) = groups
            .values()
            .fold((0, 0), |sum, (moved, left)| (sum.0 + moved, sum.1 + left.len()));
        let identities = planes::identities(&mut ursa, &mesh)?;
        let next = match (identities.iter().any(planes::has_kuma_form), identities.len()) {
            _ if left > 0 => "Keep Kuma running, and change each policy at both control planes.",
            _ if moved == 0 => "Ursa knows no proxy from Kuma; `ursactl migrate announce` adds those of machines.",
            _ if !is_global => "The global control plane shows the other zones.",
            (true, 1) => "Next: stop Kuma, and run `ursactl migrate identities`.",
            (true, _) => "Next: `ursactl migrate identities --finish`.",
            (false, _) => "The move is complete.",
        };
        if self.output.is_data() {
            let items = Vec::from_iter(groups.iter().map(|([zone, namespace, workload], (moved, left))| {
                json!({"zone": zone, "namespace": namespace, "workload": workload, "moved": moved, "left": left})
            }));
            return self
                .output
                .print(&json!({"moved": moved, "left": left, "next": next, "items": items}));
        }
        print(&format!("Mesh {mesh}: {moved} moved, {left} left at Kuma. {next}\n"))
    }
}

fn has_tags(proxy: &Proxy) -> bool {
    !proxy.label(kuma_tags::LABEL).is_empty()
}

/// Compares the proxies of both control planes of a zone. Returns a sentence for each kind of difference.
fn problems(at_ursa: &BTreeMap<String, Proxy>, at_kuma: &BTreeMap<String, Proxy>) -> Vec<String> {
    let of_kuma = at_kuma.keys().map(|name| name.strip_suffix(AT_URSA).unwrap_or(name));
    let of_ursa = at_ursa.iter().filter(|(_, proxy)| proxy.is_stand_in() || has_tags(proxy));
    let mut found = BTreeMap::<&str, Vec<&str>>::new();
    for name in BTreeSet::from_iter(of_kuma.chain(of_ursa.map(|(name, _)| name.as_str()))) {
        let (new, old) = (at_ursa.get(name), at_kuma.get(name));
        for (proxy, stand_in) in [(old, new), (new, at_kuma.get(&format!("{name}{AT_URSA}")))] {
            let runs = proxy.is_some_and(|proxy| proxy.is_connected() && proxy.is_ready());
            let problem = match stand_in.filter(|one| one.is_stand_in()) {
                None if runs => "only one control plane knows these proxies; convert new ones, and run `ursactl migrate announce`",
                Some(one) if runs && !one.is_ready() => "these proxies are still withdrawn; run `ursactl migrate announce`",
                Some(one) if !runs && one.is_ready() && !one.networking().inbound.is_empty() => {
                    "these proxies are down, but their stand-ins get calls; start them, or delete the stand-ins"
                }
                _ => continue,
            };
            found.entry(problem).or_default().push(name);
        }
    }
    found
        .iter()
        .map(|(problem, names)| format!("{problem}: {}", listed(names)))
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use ursa_model::labels::STAND_IN;

    use super::*;

    /// Builds proxies from words such as `a:runs`, `a:stand-in` and `a:withdrawn`.
    fn plane(words: &str) -> BTreeMap<String, Proxy> {
        let proxy = |(name, state): (&str, &str)| {
            let inbound = json!({"state": if state == "withdrawn" { "NotReady" } else { "Ready" }});
            let overview = json!({"labels": {STAND_IN: (state != "runs").to_string()}, "dataplane": {"networking": {"inbound": [inbound]}},
                "dataplaneInsight": {"subscriptions": Vec::from_iter((state == "runs").then(|| json!({})))}});
            (name.to_owned(), Proxy::new(overview).unwrap())
        };
        words.split(' ').filter_map(|word| word.split_once(':')).map(proxy).collect()
    }

    #[test]
    fn each_running_proxy_needs_one_ready_stand_in() {
        for (ursa, kuma, expected) in [
            ("a:stand-in b:runs ingress:runs", "a:runs b-at-ursa:stand-in", ""),
            ("", "a:runs", "only one"),
            ("a:runs", "a-at-ursa:withdrawn", "still withdrawn"),
            ("a:stand-in", "", "are down"),
            ("", "a-at-ursa:stand-in", "are down"),
        ] {
            let found = problems(&plane(ursa), &plane(kuma)).concat();
            assert!(
                found.contains(expected) && found.is_empty() == expected.is_empty(),
                "{ursa} | {kuma}: {found}"
            );
        }
    }
}
