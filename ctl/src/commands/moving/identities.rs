//! `ursactl migrate identities`: replaces the MeshIdentity in Kuma 2's form with a default one, without a failed call.
//!
//! Each step is in effect at all proxies before the next one begins:
//!
//! 1. Policies name both IDs. The new identity selects all proxies, but loses to the old one, so callers accept both certificates.
//! 2. The new identity selects by one more label, and wins.
//! 3. With `--finish`: the old identity, the old IDs and the trust in Kuma's CA are removed.
use std::time::Duration;

use clap::Args;
use hyper::Method;
use serde_json::{Value, json};
use ursa_backend::validation::moved::{ADVICE, IDENTITY as NAME};
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::error::Result;
use ursa_diagnosis::listed;
use ursa_model::labels;

use super::fields::{Parsed, ServiceSpec, ServiceStatus, Specified, Tags, TrustSpec};
use super::planes::{self, Identity, has_kuma_form, path};
use super::successors::Successors;
use crate::access::MeshArgs;
use crate::clusters::waiting::{require, until};
use crate::kinds::{Kinds, part};
use crate::resource::{display_name, label, meta, written, yaml};
use crate::terminal::{line, note, print_data, print_step};
use crate::wait::{Until, duration};

#[derive(Args, Clone, Debug)]
pub struct MoveIdentitiesArgs {
    /// Also remove the old IDs and the trust in Kuma's CA; this closes open TCP connections once
    #[arg(long)]
    finish: bool,
    /// Go on although policies name callers that do not run now; they will be neither allowed nor denied by name
    #[arg(long)]
    ignore_absent: bool,
    /// Only print the policies that would change
    #[arg(long)]
    dry_run: bool,
    /// Maximum time to wait for each step
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = duration)]
    timeout: Duration,
    #[command(flatten)]
    pub place: MeshArgs,
}

/// The change of identities in one mesh.
struct Switch {
    global: BlockingClient,
    mesh: String,
    ids: Successors,
    timeout: Duration,
}

/// Whether a zone or a cluster owns the resource, so that only its owner can change it.
fn is_owned_elsewhere(resource: &Value) -> bool {
    label(resource, labels::ORIGIN) == "zone" || !label(resource, "ursa.io/cluster").is_empty()
}

fn print_all<'a>(mut policies: impl Iterator<Item = &'a Value>) -> Result<()> {
    policies.try_for_each(|policy| print_data(&format!("---\n{}", yaml(&written(policy, None))?)))
}

impl MoveIdentitiesArgs {
    pub fn run(&self) -> Result<()> {
        let (mut global, mesh) = self.place.open()?;
        require(
            planes::is_global(&mut global)?,
            "this is a zone: name the global control plane with --context",
        )?;
        let proxies = planes::proxies(&mut global, &mesh)?;
        require(
            !proxies.is_empty() && !proxies.values().any(planes::Proxy::is_stand_in),
            "Kuma's proxies accept only the old IDs, so all proxies must move first: `ursactl migrate status` lists what is left",
        )?;
        let (old, others): (Vec<_>, Vec<_>) = planes::identities(&mut global, &mesh)?.into_iter().partition(has_kuma_form);
        require(
            !old.is_empty() || !others.is_empty(),
            format!("mesh {mesh} has no MeshIdentity, so there is nothing to replace"),
        )?;
        let is_converted = |one: &Identity| {
            let domain = one.spec.spiffe_id.as_ref().and_then(|id| id.trust_domain.as_ref());
            meta(&one.resource).name < NAME && domain == Some(&mesh) && one.spec.selector.dataplane.match_labels.is_empty()
        };
        require(
            old.iter().all(is_converted)
                && others
                    .iter()
                    .all(|one| meta(&one.resource).name == NAME && one.spec.spiffe_id.is_none()),
            format!("the mesh may have only the MeshIdentity that `ursactl migrate` wrote, and one called {NAME} without `spiffeID`"),
        )?;
        let ids = Successors::new(&mesh, &Vec::from_iter(proxies.values().map(|proxy| &proxy.resource)));
        let mut switch = Switch {
            global,
            mesh,
            ids,
            timeout: self.timeout,
        };
        let changed = switch.changed_policies(self.dry_run && self.finish)?;
        self.check(&switch.ids)?;
        if self.dry_run {
            return print_all(changed.iter().map(|(_, policy)| policy));
        }
        let foreign = Vec::from_iter(changed.iter().map(|(_, policy)| policy).filter(|policy| is_owned_elsewhere(policy)));
        print_all(foreign.iter().copied())?;
        require(
            foreign.is_empty(),
            "the policies above belong to a zone or a cluster. Give them these specs there, and run the command again. Nothing was changed",
        )?;
        switch.write_policies(false)?;
        switch.issue(others.first())?;
        if self.finish {
            return switch.finish(&old);
        }
        note("All proxies have their new IDs. `ursactl migrate identities --finish` removes the old ones.");
        Ok(())
    }

    fn check(&self, ids: &Successors) -> Result<()> {
        let conflicts = Vec::from_iter(ids.conflicts.iter().map(String::as_str)).join("\n");
        require(
            conflicts.is_empty(),
            format!("{conflicts}\nGive each its own ServiceAccount, or on machines its own workload. Nothing was changed"),
        )?;
        require(
            self.ignore_absent || ids.unknown.is_empty(),
            format!(
                "policies name callers that do not run now, so their new IDs are unknown: {}. Start them, or add their new IDs yourself \
                 and pass --ignore-absent. Nothing was changed",
                listed(&ids.unknown)
            ),
        )
    }
}

impl Switch {
    fn list(&mut self, kind: &str) -> Result<Vec<Value>> {
        self.global.list(&path(&self.mesh, kind), usize::MAX)
    }

    fn trusts(&mut self) -> Result<Vec<Parsed<Specified<TrustSpec>>>> {
        Parsed::all(self.list("meshtrusts")?)
    }

    fn wait(&mut self) -> Result<()> {
        planes::wait_for(Until::All, &mut self.global, self.timeout)
    }

    /// Returns the path and the new form of each policy that must change.
    fn changed_policies(&mut self, drops_old: bool) -> Result<Vec<(String, Value)>> {
        let mut changed = Vec::new();
        for kind in Kinds::read(&mut self.global)?.all().iter().filter(|kind| kind.policy.is_some()) {
            for stored in self.list(&kind.path)? {
                let mut policy = stored.clone();
                self.ids.rewrite(&mut policy, drops_old);
                if policy != stored {
                    changed.push((kind.item(&self.mesh, meta(&stored).name), policy));
                }
            }
        }
        Ok(changed)
    }

    fn write_policies(&mut self, drops_old: bool) -> Result<()> {
        for (path, policy) in self.changed_policies(drops_old)? {
            let title = line(&format!("{} {}", meta(&policy).kind, display_name(&policy)));
            if is_owned_elsewhere(&policy) {
                note(&format!("{title} belongs to a zone or a cluster: remove its old IDs there."));
                continue;
            }
            // The write is conditional, so that it cannot undo somebody's new denial.
            let mut stored = self.global.call(Method::GET, &path, None)?;
            self.ids.rewrite(&mut stored.body, drops_old);
            let answer = self.global.replace(&path, &written(&stored.body, None), &stored.tag);
            answer.map_err(|error| error.about(&title))?;
            print_step(&format!("{title} updated\n"))?;
        }
        Ok(())
    }

    /// Waits until `wanted` holds for each service with proxies. Its arguments say whether the service has old IDs, and new ones.
    fn wait_for_services(&mut self, wanted: impl Fn(bool, bool) -> bool) -> Result<()> {
        until("the IDs of services", self.timeout, || {
            let mut late = Parsed::<Specified<ServiceSpec, ServiceStatus>>::all(self.list("meshservices")?)?;
            late.retain(|service| {
                let ids = service.spec.identities.iter().filter(|id| id.kind == "SpiffeID");
                let are_old = Vec::from_iter(ids.map(|id| id.value.starts_with(&self.ids.old_prefix)));
                let has_proxies = service.spec.state == "Available" && service.status.dataplane_proxies.total != Some(0);
                has_proxies && !are_old.is_empty() && !wanted(are_old.contains(&true), are_old.contains(&false))
            });
            require(late.is_empty(), listed(late.iter().map(|service| display_name(&service.resource))))
        })?;
        self.wait()
    }

    /// Lets the new identity issue all certificates. `stored` is that identity, if the user or an earlier run has created it.
    fn issue(&mut self, stored: Option<&Identity>) -> Result<()> {
        let at = path(&self.mesh, &format!("meshidentities/{NAME}"));
        let provider = json!({"type": "Bundled", "bundled": {"insecureAllowSelfSigned": true, "autogenerate": {"enabled": true}}});
        let generated = json!({"type": "MeshIdentity", "mesh": self.mesh, "name": NAME, "spec": {"provider": provider}});
        let identity = stored.map_or(generated, |stored| written(&stored.resource, None));
        let selecting = |labels: &Tags| {
            let mut identity = identity.clone();
            identity["spec"]["selector"] = json!({"dataplane": {"matchLabels": labels}});
            identity
        };
        let winning = Tags::from([(labels::MESH.to_owned(), self.mesh.clone())]);
        if stored.is_none_or(|stored| stored.spec.selector.dataplane.match_labels != winning) {
            self.global.call(Method::PUT, &at, Some(&selecting(&Tags::new())))?;
            until("the CAs of the zones", self.timeout, || {
                let trusts = self.trusts()?;
                let is_trusted = |domain: &str| trusts.iter().any(|trust| trust.spec.trust_domain == domain);
                let missing = listed(self.ids.domains.iter().filter(|domain| !is_trusted(domain)));
                require(
                    missing.is_empty(),
                    format!("there is no MeshTrust for {missing}; `ursactl check` says why"),
                )
            })?;
            self.wait_for_services(|_, has_new| has_new)?;
            self.global.call(Method::PUT, &at, Some(&selecting(&winning)))?;
            print_step(&format!("MeshIdentity {NAME} issues the certificates\n"))?;
        }
        let issuer = self.global.get(&at)?;
        until("new certificates", self.timeout, || {
            let mut late = planes::proxies(&mut self.global, &self.mesh)?;
            late.retain(|_, proxy| proxy.is_connected() && proxy.insight.mtls.issued_backend != meta(&issuer).kri);
            let names = listed(late.values().map(|proxy| display_name(&proxy.resource)));
            require(
                late.is_empty(),
                format!("{names}; `ursactl events --warnings` says if one is refused"),
            )
        })?;
        self.wait()
    }

    fn delete(&mut self, kind: &str, resource: &Value) -> Result<()> {
        let (title, name) = (meta(resource).kind, display_name(resource));
        let zone = label(resource, labels::ZONE);
        require(
            !is_owned_elsewhere(resource),
            format!("{title} {name} belongs to a zone or a cluster ({zone}): delete it there, and run the command again"),
        )?;
        self.global
            .call(Method::DELETE, &path(&self.mesh, &format!("{kind}/{}", part(name))), None)?;
        print_step(&format!("{title} {} deleted\n", line(name)))
    }

    fn finish(&mut self, old: &[Identity]) -> Result<()> {
        old.iter()
            .try_for_each(|identity| self.delete("meshidentities", &identity.resource))?;
        self.wait_for_services(|has_old, _| !has_old)?;
        self.write_policies(true)?;
        for trust in self.trusts()? {
            if trust.spec.trust_domain == self.mesh {
                self.delete("meshtrusts", &trust.resource)?;
            }
        }
        self.wait()?;
        note("No proxy trusts Kuma's CA any more. You can delete its Secrets.");
        note(ADVICE);
        Ok(())
    }
}
