//! Finds the ports that this machine's firewall blocks. The firewall sees a redirected connection at the sidecar's port, after the redirection.
//!
//! The check covers the input chains that drop or reject packets by default. If a rule accepts some sources on all ports, for example a
//! private network, no port of that firewall is reported as blocked. firewalld is skipped, because it accepts redirected traffic (`ct
//! status dnat accept`) and is better checked with its own tool.
use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use serde_json::Value;

use crate::machine::MachineInspector;
use crate::ruleset::TABLE;
use crate::tools::{NetworkTools, ToolInvocation};
use crate::values::PortRange;

/// The table of firewalld.
const FIREWALLD: &str = "table inet firewalld";

/// A port that the firewall blocks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct BlockedPort {
    /// The port.
    pub port: u16,
    /// The table whose rules block the port.
    pub place: String,
    /// A command that opens the port until the firewall's rules are reloaded.
    pub remedy: String,
}

/// The effect of a rule on a new TCP connection to this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Effect {
    /// Accepts the connection at these ports.
    Ports(Vec<PortRange>),
    /// Accepts the connection if it was redirected.
    Redirected,
    /// Accepts every connection, or has a condition that this parser does not understand.
    Open,
    /// Jumps to another chain, for all packets or only some. If `ports` is not empty, only for these ports.
    Jump {
        chain: String,
        is_for_all: bool,
        ports: Vec<PortRange>,
    },
    /// Drops or rejects every packet that reaches the rule.
    Block,
}

/// The rules of one firewall, which is one nftables or iptables table.
#[derive(Clone, Debug, Default)]
struct Firewall {
    /// Rules by their chain.
    chains: BTreeMap<String, Vec<Effect>>,
    /// The input chains. Each entry has the chain's name, and whether the chain's default policy is `drop`.
    begins: Vec<(String, bool)>,
    /// Start of the nft or iptables command that adds a rule.
    command: String,
    is_iptables: bool,
}

/// Returns the ports that the firewall blocks. It checks the ports in `direct`, where programs listen, and those in `redirected`, where
/// sidecars listen. If the rules cannot be read, the ports count as open.
pub(crate) fn closed(
    tools: &NetworkTools,
    machine: &MachineInspector,
    direct: &BTreeSet<u16>,
    redirected: &BTreeSet<u16>,
) -> Vec<BlockedPort> {
    let ruleset = tools.ruleset();
    let mut all = read_nftables(&ruleset);
    for (family, program) in [("ip", "iptables"), ("ip6", "ip6tables")] {
        // iptables-nft stores its rules in nftables, but nft cannot decode all of them. So read them with iptables' own tool.
        let place = format!("table {family} filter");
        let save = |variant: &str| ToolInvocation::new(format!("{program}-{variant}-save"), &["-t", "filter"]).run();
        if all.contains_key(&place)
            && let Ok(text) = save("nft")
        {
            all.insert(place, read_iptables(&text, program));
        }
        if machine.has_legacy("filter", family)
            && let Ok(text) = save("legacy")
        {
            all.insert(format!("{program}-legacy"), read_iptables(&text, program));
        }
    }
    let mut closed: Vec<BlockedPort> = all
        .iter()
        .flat_map(|(place, firewall)| firewall.closed(place, direct, redirected))
        .collect();
    closed.sort();
    closed
}

impl Firewall {
    fn closed(&self, place: &str, direct: &BTreeSet<u16>, redirected: &BTreeSet<u16>) -> Vec<BlockedPort> {
        let mut found = Vec::new();
        for (begin, drops) in &self.begins {
            let is_closed = |port: u16, is_redirected: bool| {
                let rules = self.reached(begin, port);
                let lets_in = |rule: &&Effect| match rule {
                    Effect::Ports(ports) => has(ports, port),
                    Effect::Redirected => is_redirected,
                    Effect::Open => true,
                    Effect::Jump { .. } | Effect::Block => false,
                };
                (*drops || rules.contains(&&Effect::Block)) && !rules.iter().any(lets_in)
            };
            let direct = direct.iter().map(|port| (*port, false));
            let ports = direct.chain(redirected.iter().map(|port| (*port, true)));
            let closed = ports.filter(|(port, is_redirected)| is_closed(*port, *is_redirected));
            found.extend(closed.map(|(port, is_redirected)| BlockedPort {
                port,
                place: place.to_owned(),
                remedy: self.remedy(begin, port, is_redirected),
            }));
        }
        found
    }

    /// Returns the rules of the chain `begin`, and of the chains that it jumps to for `port`. If a chain is reached only by a conditional
    /// jump, its drop and reject rules are left out.
    fn reached(&self, begin: &str, port: u16) -> Vec<&Effect> {
        let for_all = self.asked(begin, port, false);
        let asked = self.asked(begin, port, true);
        let rules = asked
            .iter()
            .flat_map(|chain| self.chains.get(*chain).into_iter().flatten().map(|rule| (*chain, rule)));
        let counts = |(chain, rule): &(&str, &Effect)| **rule != Effect::Block || for_all.contains(chain);
        rules.filter(counts).map(|(_, rule)| rule).collect()
    }

    /// Returns `begin` and the chains that it jumps to for `port`. Follows conditional jumps only if `some` is set.
    fn asked<'a>(&'a self, begin: &'a str, port: u16, some: bool) -> BTreeSet<&'a str> {
        let (mut seen, mut next) = (BTreeSet::from([begin]), vec![begin]);
        while let Some(chain) = next.pop() {
            for rule in self.chains.get(chain).into_iter().flatten() {
                if let Effect::Jump { chain, is_for_all, ports } = rule
                    && (some || *is_for_all)
                    && (ports.is_empty() || has(ports, port))
                    && seen.insert(chain)
                {
                    next.push(chain);
                }
            }
        }
        seen
    }

    /// Returns the command that opens the port. A sidecar's port is opened only for redirected connections.
    fn remedy(&self, chain: &str, port: u16, is_redirected: bool) -> String {
        let (command, redirected) = (
            &self.command,
            if self.is_iptables {
                " -m conntrack --ctstate DNAT"
            } else {
                " ct status dnat"
            },
        );
        let redirected = if is_redirected { redirected } else { "" };
        match self.is_iptables {
            true => format!("{command} -I {chain} -p tcp --dport {port}{redirected} -j ACCEPT"),
            false => format!("{command} {chain} tcp dport {port}{redirected} accept"),
        }
    }
}

fn has(ports: &[PortRange], port: u16) -> bool {
    ports.iter().any(|range| range.contains(port))
}

/// Reads the firewalls, by table, from the output of `nft -j list ruleset`.
fn read_nftables(ruleset: &[Value]) -> BTreeMap<String, Firewall> {
    let text = |object: &Value, key: &str| object.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
    let place = |object: &Value| format!("table {} {}", text(object, "family"), text(object, "table"));
    let mut all: BTreeMap<String, Firewall> = BTreeMap::new();
    for chain in ruleset.iter().filter_map(|object| object.get("chain")) {
        let is_other = ![FIREWALLD, &format!("table inet {TABLE}")].contains(&&*place(chain));
        if is_other && text(chain, "hook") == "input" && text(chain, "type") == "filter" {
            let firewall = all.entry(place(chain)).or_default();
            firewall.begins.push((text(chain, "name"), text(chain, "policy") == "drop"));
            firewall.command = format!("nft insert rule {} {}", text(chain, "family"), text(chain, "table"));
        }
    }
    for rule in ruleset.iter().filter_map(|object| object.get("rule")) {
        let expressions = rule.get("expr").and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
        if let Some(firewall) = all.get_mut(&place(rule)) {
            firewall.chains.entry(text(rule, "chain")).or_default().extend(effect(expressions));
        }
    }
    all
}

fn effect(rule: &[Value]) -> Option<Effect> {
    let has = |key: &str| rule.iter().any(|part| part.get(key).is_some());
    let target = |key: &str| rule.iter().find_map(|part| part.get(key)?.get("target")?.as_str());
    if let Some(chain) = target("jump").or_else(|| target("goto")) {
        return Some(Effect::Jump {
            chain: chain.to_owned(),
            is_for_all: !has("match"),
            ports: named_ports(rule),
        });
    }
    let conditions = || rule.iter().filter_map(|part| part.get("match"));
    if has("drop") || has("reject") {
        let counts = |part: &Value| ["drop", "reject", "counter", "log"].iter().any(|key| part.get(key).is_some());
        return rule.iter().all(counts).then_some(Effect::Block);
    }
    if let Some(map) = rule.iter().find_map(|part| part.get("vmap")) {
        // Ignore a verdict map that covers only existing connections, such as the usual `ct state vmap { established : accept, invalid : drop }`.
        let states = map
            .pointer("/data/set")
            .filter(|_| map.pointer("/key/ct/key") == Some(&Value::from("state")));
        let is_about_new = states.is_none_or(|states| states.to_string().contains("\"new\""));
        return is_about_new.then_some(Effect::Open);
    }
    if !has("accept") {
        return None;
    }
    let ports = named_ports(rule);
    if !ports.is_empty() {
        return Some(Effect::Ports(ports));
    }
    let about = |condition: &Value, path: &str, wanted: &[&str]| {
        let value = condition.pointer(path).and_then(Value::as_str);
        value.is_some_and(|value| wanted.contains(&value))
    };
    let right = |condition: &Value, word: &str| condition.get("right").is_some_and(|right| right.to_string().contains(word));
    if conditions().any(|is| about(is, "/left/ct/key", &["status"]) && right(is, "dnat")) {
        return Some(Effect::Redirected);
    }
    let is_other = |is: &Value| {
        about(is, "/left/ct/key", &["state"]) && !right(is, "new")
            || about(is, "/left/meta/key", &["iif", "iifname"]) && right(is, "\"lo\"")
            || about(is, "/left/meta/key", &["l4proto"]) && !right(is, "tcp")
            || about(is, "/left/payload/field", &["protocol", "nexthdr"]) && !right(is, "tcp")
            || about(is, "/left/payload/protocol", &["udp", "icmp", "icmpv6", "igmp"])
    };
    (!conditions().any(is_other)).then_some(Effect::Open)
}

/// Returns the TCP ports that an nftables rule matches. Empty if it names none.
pub(crate) fn named_ports(rule: &[Value]) -> Vec<PortRange> {
    let right = rule.iter().find_map(|expression| {
        let found = expression.get("match")?;
        let part = |name: &str| found.pointer(&format!("/left/payload/{name}")).and_then(Value::as_str);
        let is_port = part("field") == Some("dport") && part("protocol") != Some("udp");
        found.get("right").filter(|_| is_port)
    });
    right.map(ports).unwrap_or_default()
}

/// Parses the right side of an nftables match: a port, a range, or a set of ports and ranges.
fn ports(right: &Value) -> Vec<PortRange> {
    let number = |value: &Value| value.as_u64().and_then(|port| u16::try_from(port).ok());
    if let Some(items) = right.as_array().or_else(|| right.get("set")?.as_array()) {
        return items.iter().flat_map(ports).collect();
    }
    let range = match right.get("range").and_then(Value::as_array).map(Vec::as_slice) {
        Some([first, last]) => number(first).zip(number(last)),
        _ => number(right).map(|port| (port, port)),
    };
    range.map(|(first, last)| PortRange { first, last }).into_iter().collect()
}

/// Reads the firewall from the output of `iptables-save -t filter`.
fn read_iptables(text: &str, program: &str) -> Firewall {
    let mut firewall = Firewall {
        command: program.to_owned(),
        is_iptables: true,
        ..Firewall::default()
    };
    for line in text.lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            [":INPUT", policy, ..] => firewall.begins.push(("INPUT".to_owned(), policy == "DROP")),
            ["-A", chain, ref rule @ ..] => firewall.chains.entry(chain.to_owned()).or_default().extend(iptables_effect(rule)),
            _ => {}
        }
    }
    firewall
}

fn iptables_effect(rule: &[&str]) -> Option<Effect> {
    let after = |options: &[&str]| {
        let at = rule.iter().position(|word| options.contains(word))?;
        rule.get(at + 1).copied()
    };
    let target = after(&["-j", "-g"])?;
    let ports = after(&["--dport", "--dports"]).unwrap_or_default();
    let ports: Vec<PortRange> = ports.split(',').filter_map(|ports| ports.replace(':', "-").parse().ok()).collect();
    match target {
        "ACCEPT" => {}
        // A rule with a condition drops only some packets.
        "DROP" | "REJECT" => return matches!(rule.first(), Some(&"-j")).then_some(Effect::Block),
        "RETURN" | "LOG" | "NFLOG" | "MARK" => return None,
        chain => {
            return Some(Effect::Jump {
                chain: chain.to_owned(),
                is_for_all: matches!(rule.first(), Some(&"-j" | &"-g")),
                ports,
            });
        }
    }
    let states = after(&["--ctstate", "--state"]).unwrap_or("NEW");
    if after(&["-p"]).is_some_and(|protocol| protocol != "tcp") || after(&["-i"]) == Some("lo") {
        return None;
    }
    if !ports.is_empty() {
        return Some(Effect::Ports(ports));
    }
    match states {
        states if states.contains("DNAT") => Some(Effect::Redirected),
        states if states.contains("NEW") => Some(Effect::Open),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn ports(closed: &[BlockedPort]) -> Vec<u16> {
        closed.iter().map(|closed| closed.port).collect()
    }

    /// Returns the closed ports for these nftables rules. A program listens on port 5678, and a sidecar on 15006.
    fn of_nftables(policy: &str, rules: &[Value]) -> Vec<BlockedPort> {
        let mut ruleset = vec![
            json!({"chain": {"family": "inet", "table": "filter", "name": "input", "type": "filter", "hook": "input", "policy": policy}}),
        ];
        let rule = |rule: &Value| json!({"rule": {"family": "inet", "table": "filter", "chain": "input", "expr": rule}});
        ruleset.extend(rules.iter().map(rule));
        let all = read_nftables(&ruleset);
        all["table inet filter"].closed("table inet filter", &[5678].into(), &[15006].into())
    }

    #[test]
    fn firewall_that_drops_must_name_the_port_of_the_sidecar() {
        let accept = json!({"accept": null});
        let port = |right: Value| json!({"match": {"left": {"payload": {"protocol": "tcp", "field": "dport"}}, "right": right}});
        let about = |left: Value, right: Value| json!({"match": {"op": "in", "left": left, "right": right}});
        let established = json!([about(json!({"ct": {"key": "state"}}), json!(["established", "related"])), accept]);
        let loopback = json!([about(json!({"meta": {"key": "iifname"}}), json!("lo")), accept]);
        let known = [
            established,
            loopback,
            json!([port(json!({"set": [22, {"range": [8000, 8090]}]})), accept]),
        ];
        let closed = of_nftables("drop", &known);
        assert_eq!(ports(&closed), [5678, 15006]);
        assert_eq!(
            closed[1].remedy,
            "nft insert rule inet filter input tcp dport 15006 ct status dnat accept"
        );
        assert_eq!(closed[0].remedy, "nft insert rule inet filter input tcp dport 5678 accept");
        let states = |known: &str| json!([{"vmap": {"key": {"ct": {"key": "state"}}, "data": {"set": [[known, accept]]}}}]);
        assert_eq!(ports(&of_nftables("drop", &[states("established")])), [5678, 15006]);
        assert_eq!(of_nftables("drop", &[states("new")]), []);
        // A final drop or reject rule in a chain has the same effect as a `drop` policy.
        assert_eq!(of_nftables("accept", &known), []);
        let refuse = json!([{"counter": {"packets": 0}}, {"reject": {"type": "icmpx"}}]);
        assert_eq!(ports(&of_nftables("accept", &[&known[..], &[refuse]].concat())), [5678, 15006]);
        for (rule, left) in [
            (json!([port(json!(15006)), accept]), vec![5678]),
            (json!([about(json!({"ct": {"key": "status"}}), json!("dnat")), accept]), vec![5678]),
            // If a rule accepts a private source address on all ports, no port is reported as blocked.
            (
                json!([
                    about(json!({"payload": {"protocol": "ip", "field": "saddr"}}), json!("10.0.0.1")),
                    accept
                ]),
                vec![],
            ),
        ] {
            assert_eq!(ports(&of_nftables("drop", &[&known[..], &[rule]].concat())), left);
        }
    }

    #[test]
    fn rules_of_iptables_are_followed_into_their_chains() {
        let rules = ":INPUT DROP [0:0]\n:user - [0:0]\n-A INPUT -i lo -j ACCEPT\n-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT\n\
            -A INPUT -p icmp -j ACCEPT\n-A INPUT -j user\n-A user -p tcp -m multiport --dports 22,5000:6000 -j ACCEPT\n-A FORWARD -j ACCEPT\n";
        let closed = |rules: &str| read_iptables(rules, "iptables").closed("table ip filter", &[5678].into(), &[15006].into());
        let found = closed(rules);
        assert_eq!(ports(&found), [15006]);
        assert_eq!(
            found[0].remedy,
            "iptables -I INPUT -p tcp --dport 15006 -m conntrack --ctstate DNAT -j ACCEPT"
        );
        let opened = format!("{rules}{}\n", found[0].remedy.replace("iptables -I", "-A"));
        assert_eq!(closed(&opened), []);
        assert_eq!(closed(&rules.replace("INPUT DROP", "INPUT ACCEPT")), []);
        assert_eq!(closed(&format!("{rules}-A user -s 10.0.0.0/8 -j ACCEPT\n")), []);
        // `ufw limit ssh` writes these rules.
        let limit = format!("{rules}-A user -p tcp -m tcp --dport 22 -j limit\n-A limit -j ACCEPT\n");
        assert_eq!(ports(&closed(&limit)), [15006]);
        assert_eq!(closed(&limit.replace("--dport 22", "--dport 15006")), []);
        // A rule that drops a single source address does not close the port.
        let ban = ":INPUT ACCEPT [0:0]\n-A INPUT -s 10.0.0.9/32 -j ban\n-A ban -j DROP\n";
        assert_eq!(closed(ban), []);
        assert_eq!(ports(&closed(&ban.replace(" -s 10.0.0.9/32", ""))), [5678, 15006]);
    }
}
