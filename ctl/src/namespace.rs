//! The flag `-n`, and how it completes the names of services, callers and resources.
use std::collections::BTreeSet;

use clap::Args;
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::error::{Error, FailureExitCode, Result};
use ursa_model::labels::{DISPLAY_NAME, K8S_NAMESPACE, WORKLOAD_NAME, ZONE};
use ursa_traffic::edge::{OUTSIDE, split_name};

use crate::kinds::{Kinds, Target, part};
use crate::terminal::{line, note};

/// The flag that names a Kubernetes namespace.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct NamespaceArg {
    /// The Kubernetes namespace; `NAME -n shop` means `NAME.shop`
    #[arg(short, long, value_name = "NAMESPACE", value_parser = parse)]
    namespace: Option<String>,
}

fn parse(text: &str) -> std::result::Result<String, &'static str> {
    match text.is_empty() || text.contains(['/', '.', ':', ',', '=', ' ']) {
        true => Err("name one namespace, such as shop"),
        false => Ok(text.to_owned()),
    }
}

fn name_is_missing(example: &str) -> Error {
    Error::usage(format!(
        "this command cannot select a whole namespace: add {example}, or leave out -n"
    ))
}

impl NamespaceArg {
    pub(crate) fn get(&self) -> Option<&str> {
        self.namespace.as_deref()
    }

    /// Adds the namespace to `[ZONE/]NAME[:PORT]`. A name with its own namespace, an address, a URL and a SPIFFE ID stay as they are.
    pub(crate) fn qualify(&self, text: &str) -> String {
        let [zone, name, port] = split_name(text);
        let is_short = name.chars().all(|one| one.is_ascii_alphanumeric() || one == '-') && !["", OUTSIDE, "localhost"].contains(&name);
        let Some(namespace) = self.get().filter(|_| is_short) else {
            return text.to_owned();
        };
        let (slash, colon) = (if zone.is_empty() { "" } else { "/" }, if port.is_empty() { "" } else { ":" });
        format!("{zone}{slash}{name}.{namespace}{colon}{port}")
    }

    /// Like [`NamespaceArg::qualify`], for a service that the user may leave out. Fails if there is a namespace but no service.
    pub(crate) fn qualify_optional(&self, service: Option<&str>) -> Result<Option<String>> {
        match (service, self.get()) {
            (None, Some(_)) => Err(name_is_missing("a service")),
            _ => Ok(service.map(|service| self.qualify(service))),
        }
    }

    /// Replaces the name in `TYPE NAME` by the stored name, if the user gave a zone or a namespace. Other words stay as they are, because
    /// they may name a resource that no longer exists.
    pub(crate) fn with_stored_name(&self, client: &mut BlockingClient, words: &[String], mesh: &str) -> Result<Vec<String>> {
        let has_zone = matches!(words, [kind, name] if !kind.contains('/') && name.contains('/'));
        if self.get().is_none() && !has_zone {
            return Ok(words.to_vec());
        }
        if words.len() < 2 && !words.iter().any(|word| word.contains('/')) {
            return Err(name_is_missing("TYPE NAME"));
        }
        let (target, _) = Kinds::read(client)?.one(words, mesh)?;
        let Target { kind, mesh, name } = target.locate(client, self.get())?;
        let name = name.unwrap_or_default();
        Ok(vec![match kind.is_in_mesh() {
            true => format!("{}/{mesh}/{name}", kind.name),
            false => format!("{}/{name}", kind.name),
        }])
    }
}

/// The list and the label in which [`require_one_namespace`] finds the services of a name.
pub(crate) const SERVICES: (&str, &str) = ("meshservices", DISPLAY_NAME);
/// The list and the label in which [`require_one_namespace`] finds the workloads of a name.
pub(crate) const WORKLOADS: (&str, &str) = ("dataplanes", WORKLOAD_NAME);

/// Fails if `[ZONE/]NAME[:PORT]` fits the resources of several namespaces, whose calls would be added up. A service on machines has no longer
/// name, so a name that fits one gets only a note.
pub(crate) fn require_one_namespace(client: &mut BlockingClient, mesh: &str, text: &str, lists: &[(&str, &str)]) -> Result<()> {
    let ([zone, name, _], mut found) = (split_name(text), BTreeSet::new());
    for (list, label) in lists.iter().filter(|_| !name.contains('.')) {
        let path = format!("/meshes/{}/{list}?filter[labels.{label}]={}", part(mesh), part(name));
        let items = match client.list(&path, usize::MAX) {
            // A role may allow the calls to be read, and not this list.
            Err(error) if matches!(error.exit(), FailureExitCode::NotFound | FailureExitCode::Denied) => continue,
            items => items?,
        };
        let labels = items.iter().map(|item| &item["labels"]);
        found.extend(labels.filter(|labels| zone.is_empty() || labels[ZONE] == zone).map(|labels| {
            let namespace = labels[K8S_NAMESPACE].as_str();
            namespace.map_or_else(|| name.to_owned(), |namespace| format!("{name}.{namespace}"))
        }));
    }
    if found.len() < 2 {
        return Ok(());
    }
    let (is_on_machines, names) = (found.remove(name), ursa_diagnosis::listed(&found));
    if !is_on_machines {
        return Err(Error::failed(format!("{name} is in several namespaces: write one of {names}")));
    }
    note(&line(&format!(
        "The calls of {name} on machines are added up with those of {names}."
    )));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_completes_only_short_names() {
        let shop = NamespaceArg {
            namespace: Some("shop".to_owned()),
        };
        for (given, full) in [
            ("orders", "orders.shop"),
            ("orders:8080", "orders.shop:8080"),
            ("west/orders:http", "west/orders.shop:http"),
        ] {
            assert_eq!(shop.qualify(given), full);
            assert_eq!(NamespaceArg::default().qualify(given), given);
        }
        for complete in [
            "orders.other",
            "outside",
            "east/outside",
            "spiffe://default/workload/web",
            "http://orders:80",
            "localhost:10001",
            "127.0.0.1:10001",
            "[::1]:10001",
            "",
        ] {
            assert_eq!(shop.qualify(complete), complete);
        }
        assert!(shop.qualify_optional(None).is_err());
    }
}
