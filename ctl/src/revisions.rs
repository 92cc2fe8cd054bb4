//! Finds the revision that each proxy runs, for `ursactl get proxies` and `ursactl describe`.
use serde_json::{Value, json};
use ursa_api::{in_effect::PropagationStatus, index::ApiIndex};
use ursa_ctl_client::client::BlockingClient;

use crate::health::Overview;
use crate::resource::{DISPLAY_NAME, NAMESPACE, ZONE, label, meta};

/// The field that [`add`] gives to the overview of a proxy.
pub(crate) const FIELD: &str = "runsRevision";

/// Adds the revision that it runs to the overview of each connected proxy. It is a revision of the control plane that `client` asks. A
/// proxy whose revision is not known gets `unknown`. Adds nothing if the control plane is Kuma.
pub(crate) fn add(client: &mut BlockingClient, proxies: &mut [Value]) {
    let Ok(all) = client.read_as::<PropagationStatus>("/_in-effect") else {
        return;
    };
    let is_global = client.read_as::<ApiIndex>("/").is_ok_and(|index| index.mode == "global");
    for proxy in proxies {
        if Overview::of(proxy).connection().open_since.is_none() {
            continue;
        }
        let name = match (label(proxy, DISPLAY_NAME), label(proxy, NAMESPACE)) {
            _ if !is_global => meta(proxy).name.to_owned(),
            (name, "") => name.to_owned(),
            (name, namespace) => format!("{name}.{namespace}"),
        };
        let runs = all.revisions_of(label(proxy, ZONE), meta(proxy).mesh, &name);
        let revision = runs.and_then(|runs| if is_global { runs.revision } else { runs.zone_revision });
        proxy[FIELD] = json!(revision.map_or_else(|| "unknown".to_owned(), |revision| revision.to_string()));
    }
}
