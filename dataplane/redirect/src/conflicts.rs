//! Finds rules that conflict with the redirection: those of another mesh, or a DNAT for the same port. [`crate::firewall`] finds blocked ports.
use std::collections::BTreeSet;

use serde_json::Value;

use crate::firewall::named_ports;
use crate::machine::MachineInspector;
use crate::ruleset::TABLE;
use crate::tools::{NetworkTools, ToolInvocation};
use crate::values::PortRange;

/// Prefixes of other meshes' chain names, in iptables and nftables.
const MESHES: [(&str, &str); 4] = [
    ("KUMA_MESH_", "Kuma (remove them with `kumactl uninstall transparent-proxy`)"),
    ("ISTIO_", "Istio"),
    ("PROXY_INIT_", "Linkerd"),
    ("CONSUL_PROXY_", "Consul"),
];
/// The netfilter priority of Ursa's chains.
const OURS: i64 = -110;
/// The priority of the NAT chains of iptables-legacy.
const IPTABLES: i64 = -100;

/// The NAT rules of other programs.
#[derive(Debug, Default)]
struct Others {
    /// Names of chains.
    chains: BTreeSet<String>,
    /// One entry for each rule that redirects connections. An entry has the rule's table, the priority of that table's earliest chain, and
    /// the ports that the rule matches.
    redirected: Vec<(String, i64, Vec<PortRange>)>,
}

/// Returns one message for each conflict. `captured` are the inbound ports that we redirect. Unreadable rules are skipped.
pub(crate) fn find(tools: &NetworkTools, machine: &MachineInspector, captured: &[PortRange]) -> Vec<String> {
    let mut others = Others::default();
    others.read_nftables(&tools.ruleset());
    // List a legacy table only if it exists, because listing it would create it.
    for (family, program) in [("ip", "iptables-legacy-save"), ("ip6", "ip6tables-legacy-save")] {
        if machine.has_legacy("nat", family) {
            others.read_iptables(&ToolInvocation::new(program, &["-t", "nat"]).run().unwrap_or_default());
        }
    }
    others.sentences(captured)
}

impl Others {
    fn sentences(&self, captured: &[PortRange]) -> Vec<String> {
        let has = |prefix: &str| self.chains.iter().any(|chain| chain.starts_with(prefix));
        let meshes = MESHES.iter().filter(|(prefix, _)| has(prefix));
        let mut sentences: Vec<String> = meshes
            .map(|(_, name)| format!("another mesh redirects connections too, and its sidecar gets some of ours: rules of {name}"))
            .collect();
        for (place, priority, ports) in &self.redirected {
            let common = ports.iter().flat_map(|theirs| {
                let meeting = captured
                    .iter()
                    .filter(|ours| ours.first <= theirs.last && theirs.first <= ours.last);
                meeting.map(|ours| ours.first.max(theirs.first))
            });
            for port in common {
                let who = if *priority < OURS {
                    "before we do: those connections do not reach the sidecar"
                } else {
                    "too: the sidecar gets those connections first"
                };
                let sentence = format!("{place} redirects TCP port {port} {who}");
                if !sentences.contains(&sentence) {
                    sentences.push(sentence);
                }
            }
        }
        sentences
    }

    /// Reads the output of `nft -j list ruleset`, which includes the rules of iptables-nft.
    fn read_nftables(&mut self, ruleset: &[Value]) {
        let text = |object: &Value, key: &str| object.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
        let place = |object: &Value| format!("table {} {}", text(object, "family"), text(object, "table"));
        let ours = format!("table inet {TABLE}");
        let chains = ruleset.iter().filter_map(|object| object.get("chain"));
        for chain in chains.clone().filter(|chain| place(chain) != ours) {
            self.chains.insert(text(chain, "name"));
        }
        for rule in ruleset.iter().filter_map(|object| object.get("rule")) {
            let place_of_rule = place(rule);
            let expressions = rule.get("expr").and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
            let ports = named_ports(expressions);
            if place_of_rule != ours && !ports.is_empty() && expressions.iter().any(redirects) {
                // Use the earliest priority in the table, because any of its chains may jump to the chain with this rule.
                let beside = chains.clone().filter(|chain| place(chain) == place_of_rule);
                let priority = beside.filter_map(|chain| chain.get("prio")?.as_i64()).min().unwrap_or_default();
                self.redirected.push((place_of_rule, priority, ports));
            }
        }
    }

    /// Reads the output of `iptables-save -t nat`.
    fn read_iptables(&mut self, text: &str) {
        for line in text.lines() {
            let words: Vec<&str> = line.split_whitespace().collect();
            let after = |options: &[&str]| {
                let at = words.iter().position(|word| options.contains(word))?;
                words.get(at + 1).copied()
            };
            if let Some(chain) = line.strip_prefix(':') {
                self.chains.extend(chain.split_whitespace().next().map(str::to_owned));
            } else if matches!(after(&["-j"]), Some("DNAT" | "REDIRECT")) && after(&["-p"]) == Some("tcp") {
                let ports = after(&["--dport", "--dports"]).unwrap_or_default().split(',');
                let ports: Vec<PortRange> = ports.filter_map(|ports| ports.replace(':', "-").parse().ok()).collect();
                self.redirected.push(("a rule of iptables-legacy".to_owned(), IPTABLES, ports));
            }
        }
    }
}

/// Whether this part of a rule sends connections elsewhere.
fn redirects(expression: &Value) -> bool {
    // iptables-nft stores its targets as `xt` expressions.
    let name = expression.pointer("/xt/name").and_then(Value::as_str);
    expression.get("dnat").is_some() || expression.get("redirect").is_some() || matches!(name, Some("DNAT" | "REDIRECT"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn foreign_dnat_for_a_captured_port_is_reported() {
        let rule = |chain: &str, port: Value, target: Value| {
            let found = json!({"match": {"op": "==", "left": {"payload": {"protocol": "tcp", "field": "dport"}}, "right": port}});
            json!({"rule": {"family": "ip", "table": "nat", "chain": chain, "expr": [found, target]}})
        };
        let mut others = Others::default();
        others.read_nftables(&[
            json!({"chain": {"family": "ip", "table": "nat", "name": "PREROUTING", "type": "nat", "prio": -100}}),
            json!({"chain": {"family": "ip", "table": "nat", "name": "KUMA_MESH_INBOUND"}}),
            rule("DOCKER", json!(8080), json!({"xt": {"type": "target", "name": "DNAT"}})),
            rule(
                "DOCKER",
                json!({"set": [1, {"range": [8000, 8081]}]}),
                json!({"dnat": {"addr": "10.0.0.1"}}),
            ),
            rule("DOCKER", json!(8080), json!({"accept": null})),
            rule("DOCKER", json!(9090), json!({"redirect": {"port": 1}})),
        ]);
        let sentences = others.sentences(&["8080".parse().unwrap()]);
        assert_eq!(sentences.len(), 2, "{sentences:?}");
        assert!(sentences[0].contains("Kuma") && sentences[1].starts_with("table ip nat redirects TCP port 8080 too"));
        assert_eq!(others.sentences(&[]).len(), 1);
    }

    #[test]
    fn rules_of_the_older_iptables_are_read() {
        let mut others = Others::default();
        others.read_iptables(
            "*nat\n:PREROUTING ACCEPT [0:0]\n:ISTIO_INBOUND - [0:0]\n\
            -A PREROUTING -p tcp -m tcp --dport 8080 -j DNAT --to-destination 172.17.0.2:80\n\
            -A PREROUTING -p tcp -m multiport --dports 1,8079:8081 -j REDIRECT --to-ports 9\n\
            -A PREROUTING -p udp -m udp --dport 8080 -j DNAT --to-destination 172.17.0.2:80\nCOMMIT\n",
        );
        let sentences = others.sentences(&["8080".parse().unwrap()]);
        assert_eq!(sentences.len(), 2, "{sentences:?}");
        assert!(sentences[0].contains("Istio") && sentences[1].contains("iptables-legacy redirects TCP port 8080 too"));
    }
}
