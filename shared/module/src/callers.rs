//! The callers that a port admits: the text in which the zone sends them, and what they allow one caller.
//!
//! Envoy's RBAC filter decides about new connections and requests. This list only finds the open ones that must end. Its tests must agree
//! with `zone-cp/envoy/src/encode/rbac.rs`. Each line has a keyword and its values, separated by tabs and escaped as Rust's literals are.

use std::collections::{BTreeMap, BTreeSet};

/// How an entry compares a SPIFFE ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum IdTest {
    Exact,
    Prefix,
    /// The ID has this path, in any trust domain.
    Path,
}

const TESTS: [(IdTest, &str); 3] = [(IdTest::Exact, "exact"), (IdTest::Prefix, "prefix"), (IdTest::Path, "path")];

/// One entry of a permission. An empty `workload`, `sni` or `request` matches all.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallerEntry {
    pub is_allowed: bool,
    pub test: IdTest,
    pub id: String,
    /// A text that the certificate's subject must contain, if it names a workload.
    pub workload: String,
    pub sni: String,
    /// Stands for the condition on a request's method and path. Conditions with different texts count as different.
    pub request: String,
}

/// The caller at the other end of a connection.
#[derive(Clone, Debug, Default)]
pub struct Caller {
    /// The URIs of its certificate. The first is its SPIFFE ID.
    pub uris: Vec<String>,
    pub subject: String,
    pub sni: String,
}

/// Writes the callers of a port. `workload_mark` ends each subject that names a workload. `revoked` has starts of subjects, of equal length.
pub fn encode(port: &str, workload_mark: &str, revoked: &[String], entries: impl Iterator<Item = CallerEntry>) -> String {
    let line = |values: &[&str]| Vec::from_iter(values.iter().map(|value| escape(value))).join("\t") + "\n";
    let mut text = line(&["port", port, workload_mark]);
    text.extend(revoked.iter().map(|start| line(&["revoked", start])));
    for entry in entries {
        let verdict = if entry.is_allowed { "allow" } else { "deny" };
        let test = TESTS.iter().find(|(test, _)| *test == entry.test).map_or("", |(_, name)| name);
        text += &line(&[verdict, test, &entry.id, &entry.workload, &entry.sni, &entry.request]);
    }
    text
}

fn escape(text: &str) -> String {
    text.escape_default().collect()
}

/// The callers of one port. All texts stay escaped.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Callers {
    pub(crate) port: String,
    workload_mark: String,
    revoked: BTreeSet<String>,
    by_id: BTreeMap<String, Vec<CallerEntry>>,
    others: Vec<CallerEntry>,
}

impl Callers {
    /// Returns `None` if a line is unknown.
    pub fn parse(text: &str) -> Option<Self> {
        let mut callers = Self::default();
        for line in text.lines() {
            match Vec::from_iter(line.split('\t'))[..] {
                ["port", port, mark] => (callers.port, callers.workload_mark) = (port.into(), mark.into()),
                ["revoked", start] => drop(callers.revoked.insert(start.into())),
                [verdict @ ("allow" | "deny"), test, id, workload, sni, request] => {
                    let entry = CallerEntry {
                        is_allowed: verdict == "allow",
                        test: TESTS.iter().find(|(_, name)| *name == test)?.0,
                        id: id.into(),
                        workload: workload.into(),
                        sni: sni.into(),
                        request: request.into(),
                    };
                    match entry.test {
                        IdTest::Exact => callers.by_id.entry(id.into()).or_default().push(entry),
                        IdTest::Prefix | IdTest::Path => callers.others.push(entry),
                    }
                }
                _ => return None,
            }
        }
        Some(callers)
    }

    /// Whether any caller may have fewer rights in `next`. It compares each entry by itself.
    pub(crate) fn may_be_narrowed_by(&self, next: &Self) -> bool {
        !(self.entries(true).is_subset(&next.entries(true))
            && next.entries(false).is_subset(&self.entries(false))
            && next.revoked.is_subset(&self.revoked))
    }

    fn entries(&self, is_allowed: bool) -> BTreeSet<&CallerEntry> {
        let all = self.by_id.values().flatten().chain(&self.others);
        BTreeSet::from_iter(all.filter(|entry| entry.is_allowed == is_allowed))
    }

    pub(crate) fn rights(&self, caller: &Caller) -> Rights<'_> {
        let (subject, sni, mut rights) = (escape(&caller.subject), escape(&caller.sni), Rights::default());
        let nearest = self.revoked.range::<String, _>(..=&subject).next_back();
        if nearest.is_some_and(|start| subject.starts_with(start)) {
            return rights;
        }
        for (position, uri) in caller.uris.iter().map(|uri| escape(uri)).enumerate() {
            let path = uri.strip_prefix("spiffe://").and_then(|rest| Some(&rest[rest.find('/')?..]));
            let others = self.others.iter().filter(|entry| match entry.test {
                IdTest::Path => path == Some(&entry.id),
                IdTest::Exact | IdTest::Prefix => uri.starts_with(&entry.id),
            });
            for entry in self.by_id.get(&uri).into_iter().flatten().chain(others) {
                let is_workload = subject.contains(&entry.workload) || !subject.ends_with(&self.workload_mark);
                match entry.is_allowed {
                    _ if !is_workload || !(entry.sni.is_empty() || entry.sni == sni) => {}
                    // Only the first URI is proven, so a later one grants nothing.
                    true => rights.allowed.extend((position == 0).then_some(entry.request.as_str())),
                    false => rights.denied.extend([entry.request.as_str()]),
                }
            }
        }
        rights
    }
}

/// The conditions on requests that one caller is allowed and denied.
#[derive(Debug, Default)]
pub(crate) struct Rights<'a> {
    allowed: BTreeSet<&'a str>,
    denied: BTreeSet<&'a str>,
}

impl Rights<'_> {
    const ALL_REQUESTS: &'static str = "";

    pub(crate) fn is_empty(&self) -> bool {
        self.denied.contains(Self::ALL_REQUESTS) || self.allowed.is_subset(&self.denied)
    }

    /// Whether `next` may refuse a request that these rights let in.
    pub(crate) fn is_narrowed_by(&self, next: &Self) -> bool {
        let keeps_all =
            next.allowed.contains(Self::ALL_REQUESTS) || self.allowed.difference(&self.denied).all(|one| next.allowed.contains(one));
        !self.is_empty() && !(keeps_all && next.denied.is_subset(&self.denied))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{caller, callers_text};

    fn callers(entries: &str) -> Callers {
        Callers::parse(&callers_text("web", entries)).unwrap()
    }

    #[test]
    fn only_a_lost_allow_or_a_new_denial_or_revocation_may_narrow() {
        let before = callers("+a/x +b/* -b/y !1");
        for next in ["+b/* +a/x -b/y !1", "+a/x +a/z +b/*"] {
            assert!(!before.may_be_narrowed_by(&callers(next)), "{next}");
        }
        for next in ["+b/* -b/y !1", "+a/x -b/y !1", "+a/x +b/* -b/z", "+a/x +b/* !2"] {
            assert!(before.may_be_narrowed_by(&callers(next)), "{next}");
        }
    }

    #[test]
    fn entry_matches_as_the_rbac_filter_does() {
        for (entries, who, is_admitted) in [
            ("+a/x", "a/x", true),
            ("+a/x", "a/xy", false),
            ("+a/*", "a/xy", true),
            ("+a/* -a/x", "a/x", false),
            ("+a/* -*/x", "a/x", false),
            ("+a/* -*/x", "a/y/x", true),
            ("+b/x", "a/x,b/x", false),
            ("+a/* -b/x", "a/x,b/x", false),
            ("+a/x=cart", "a/x OU=1,UID=cart,DC=ursa", true),
            ("+a/x=cart", "a/x OU=1,UID=web,DC=ursa", false),
            ("+a/x=cart", "a/x OU=1", true),
            ("+a/x -a/x=cart", "a/x OU=1,UID=web,DC=ursa", true),
            ("+a/x@db", "a/x OU=1 db", true),
            ("+a/x@db", "a/x OU=1 other", false),
            ("+a/x !OU=1 !OU=3", "a/x OU=1,UID=web,DC=ursa", false),
            ("+a/x !OU=1 !OU=3", "a/x OU=2", true),
            ("+a/\u{e9}\t\n*", "a/\u{e9}\t\nx", true),
            ("+*", "", false),
        ] {
            assert_eq!(
                !callers(entries).rights(&caller(who)).is_empty(),
                is_admitted,
                "{entries} for {who}"
            );
        }
        assert_eq!(Callers::parse("allow\tregex\ta\t\t\t"), None);
    }

    #[test]
    fn only_a_change_of_the_callers_own_rights_narrows_them() {
        for (before, after, is_narrowed) in [
            ("+a/x +a/y", "+a/x", false),
            ("+a/*", "+a/x", false),
            ("+a/*", "+a/* -a/y -a/y#get", false),
            ("+a/x#get", "+a/x", false),
            ("+a/x -a/x#put", "+a/x", false),
            ("+a/x#get +a/x#put -a/x#put", "+a/x#get", false),
            ("+a/x", "+a/y", true),
            ("+a/x", "+a/x#get", true),
            ("+a/x", "+a/x -a/x#put", true),
            ("+a/x#get +a/x#put", "+a/x#get", true),
            ("+a/x", "+a/x !OU=1", true),
        ] {
            let (lists, who) = ([before, after].map(callers), caller("a/x OU=1"));
            let found = lists[0].rights(&who).is_narrowed_by(&lists[1].rights(&who));
            assert_eq!(found, is_narrowed, "{before} to {after}");
        }
    }
}
