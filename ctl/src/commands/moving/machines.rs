//! `ursactl migrate withdraw`, `announce` and `token`: keep a machine's stand-ins right while its sidecar is replaced, in either direction.
//!
//! A sidecar that stops or starts tells its own control plane. These commands tell the other one.
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use hyper::Method;
use serde_json::{Value, json};
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::error::{Error, Result};
use ursa_diagnosis::listed;
use ursa_model::{kuma_tags, labels};

use super::delivery::{self, Delivery};
use super::fields::{Dataplane, KumaMesh, MultiZoneServiceSpec, Networking, Parsed, Specified, Tags};
use super::obstacles;
use super::planes::{self, AT_URSA, Identity, Proxy};
use crate::access::MeshArgs;
use crate::clusters::waiting::{require, until};
use crate::commands::token::issue;
use crate::documents::{Document, Files};
use crate::kinds::{Kinds, part};
use crate::output::OutputArgs;
use crate::resource::label;
use crate::terminal::{line, note, print_step, warn};
use crate::wait::{Until, duration};

#[derive(Args, Clone, Debug)]
pub struct MoveMachinesArgs {
    #[command(flatten)]
    files: Files,
    /// The context of Kuma's zone control plane, from `ursactl login`
    #[arg(long, value_name = "CONTEXT")]
    kuma: String,
    /// Maximum time to wait
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = duration)]
    timeout: Duration,
    #[command(flatten)]
    pub place: MeshArgs,
}

#[derive(Args, Clone, Debug)]
pub struct MoveWithdrawArgs {
    /// Time to wait if Kuma's proxies cannot be asked whether they have the change
    #[arg(long, value_name = "TIME", default_value = "15s", value_parser = duration)]
    settle: Duration,
    /// Confirm that a machine with an IPv6 address has an IPv4 address and route too, which Ursa's virtual IPs need
    #[arg(long)]
    has_ipv4: bool,
    #[command(flatten)]
    pub machines: MoveMachinesArgs,
}

#[derive(Args, Clone, Debug)]
pub struct MoveTokenArgs {
    #[command(flatten)]
    files: Files,
    /// How long the token is valid, such as 365d
    #[arg(long, value_name = "TIME", value_parser = duration)]
    valid_for: Duration,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    pub place: MeshArgs,
}

/// Reads the converted Dataplanes in the files, and returns them with their mesh.
fn dataplanes(ursa: &mut BlockingClient, files: &Files, mesh: &str) -> Result<(String, Vec<Document>)> {
    let all = files.in_order(&Kinds::read(ursa)?, mesh)?;
    let mesh = all.first().map(|first| first.mesh.clone());
    match mesh.filter(|mesh| all.iter().all(|one| one.kind.name == "Dataplane" && one.mesh == *mesh)) {
        Some(mesh) => Ok((mesh, all)),
        None => Err(Error::usage(
            "-f must name only Dataplanes of one mesh, as `ursactl migrate` wrote them",
        )),
    }
}

fn fields_of(machine: &Document) -> Result<Parsed<Dataplane>> {
    Parsed::new(machine.value.clone())
}

impl MoveTokenArgs {
    pub fn run(&self) -> Result<()> {
        let (mut ursa, mesh) = self.place.open()?;
        // This refuses Kuma, which has the same route.
        planes::is_global(&mut ursa)?;
        let (mesh, all) = dataplanes(&mut ursa, &self.files, &mesh)?;
        let [one] = all.as_slice() else {
            return Err(Error::usage("-f must name one Dataplane: each machine needs its own token"));
        };
        // Services and policies select the proxy by its plain labels, so the token binds those too.
        let file = fields_of(one)?;
        let given = file.labels.iter();
        let tags = BTreeMap::from_iter(given.filter(|(key, _)| *key != labels::STAND_IN).map(|(key, value)| (key, [value])));
        let claims = json!({"mesh": mesh, "name": one.name, "workload": label(&one.value, labels::WORKLOAD), "tags": tags});
        self.output.print_token(&issue(&mut ursa, "dataplane", &claims, self.valid_for)?)
    }
}

/// The two control planes of one zone, with their proxies in one mesh.
struct Zone {
    mesh: String,
    ursa: BlockingClient,
    kuma: BlockingClient,
    at_ursa: BTreeMap<String, Proxy>,
    at_kuma: BTreeMap<String, Proxy>,
}

impl MoveMachinesArgs {
    fn open(&self) -> Result<(Zone, Vec<Document>)> {
        let (mut ursa, mesh) = self.place.open()?;
        let (mesh, machines) = dataplanes(&mut ursa, &self.files, &mesh)?;
        let mut kuma = planes::open_kuma(&mut ursa, &self.place.access, &self.kuma)?;
        let (at_ursa, at_kuma) = (planes::proxies(&mut ursa, &mesh)?, planes::proxies(&mut kuma, &mesh)?);
        for machine in &machines {
            let of_kuma = [machine.name.clone(), format!("{}{AT_URSA}", machine.name)];
            let old = of_kuma.iter().find_map(|name| at_kuma.get(name));
            let zones = [old, at_ursa.values().next()].map(|proxy| proxy.map_or("", |proxy| proxy.label(labels::ZONE)));
            let [old, new] = zones;
            let mixed = format!("--kuma is zone {old}, and --context is zone {new}: both must have the name of the machine's zone");
            require(zones.contains(&"") || old == new, mixed)?;
        }
        Ok((
            Zone {
                mesh,
                ursa,
                kuma,
                at_ursa,
                at_kuma,
            },
            machines,
        ))
    }

    pub fn announce(&self) -> Result<()> {
        let (mut zone, mut waiting) = self.open()?;
        let mut failures = Vec::new();
        let waited = until("sidecars", self.timeout, || {
            zone.at_ursa = planes::proxies(&mut zone.ursa, &zone.mesh)?;
            zone.at_kuma = planes::proxies(&mut zone.kuma, &zone.mesh)?;
            waiting.retain(|machine| match zone.announce(machine) {
                Ok(is_done) => !is_done,
                Err(error) => {
                    failures.push(error.about(&machine.name).to_string());
                    false
                }
            });
            let names = listed(waiting.iter().map(|machine| machine.name.as_str()));
            require(
                waiting.is_empty(),
                format!("not connected and ready at exactly one control plane: {names}"),
            )
        });
        require(failures.is_empty(), failures.join("\n"))?;
        waited?;
        planes::wait_for(Until::Proxies, &mut zone.ursa, self.timeout)
    }
}

impl MoveWithdrawArgs {
    pub fn run(&self) -> Result<()> {
        let (mut zone, machines) = self.machines.open()?;
        for machine in &machines {
            zone.require_movable(machine, self.has_ipv4)
                .map_err(|error| error.about(&machine.name))?;
        }
        for machine in &machines {
            zone.withdraw(machine).map_err(|error| error.about(&machine.name))?;
        }
        let staying = zone
            .at_ursa
            .iter()
            .filter(|(name, proxy)| proxy.is_ready() && !machines.iter().any(|one| one.name == **name));
        // A moved machine that was not announced gets no calls from Kuma's proxies.
        let staying = staying.filter(|(name, _)| zone.at_kuma.get(&format!("{name}{AT_URSA}")).is_none_or(Proxy::is_ready));
        let served = BTreeSet::from_iter(staying.flat_map(|(_, proxy)| kuma_tags::services(proxy.label(kuma_tags::LABEL))));
        let leaving = BTreeSet::from_iter(
            machines
                .iter()
                .flat_map(|one| kuma_tags::services(label(&one.value, kuma_tags::LABEL))),
        );
        for service in leaving.difference(&served) {
            warn(&format!(
                "{service} has no other ready instance in this zone: until `ursactl migrate announce`, its calls need another zone"
            ));
        }
        planes::wait_for(Until::Proxies, &mut zone.ursa, self.machines.timeout)?;
        if let Delivery::Unknown(why) = zone.wait_for_kuma(&machines, self.machines.timeout)? {
            warn(&format!(
                "Kuma cannot confirm the change, so this waits {:?} (--settle): {why}",
                self.settle
            ));
            std::thread::sleep(self.settle);
        }
        note("Now replace the sidecar. Then run `ursactl migrate announce`.");
        Ok(())
    }
}

impl Zone {
    fn path(&self, name: &str) -> String {
        planes::path(&self.mesh, &format!("dataplanes/{}", part(name)))
    }

    fn withdraw(&mut self, machine: &Document) -> Result<()> {
        let is_at_kuma = self.at_ursa.get(&machine.name).is_some_and(Proxy::is_stand_in);
        // This also keeps the old Dataplane, which Kuma deletes when its sidecar stops.
        self.store_at_kuma(machine, false)?;
        if is_at_kuma {
            self.store_at_ursa(machine, false)?;
        }
        print_step(&format!("{} is withdrawn\n", line(&machine.name)))
    }

    /// Waits until Kuma's proxies have dropped the stand-ins of those machines that run at Ursa.
    fn wait_for_kuma(&mut self, machines: &[Document], timeout: Duration) -> Result<Delivery> {
        let moved = machines
            .iter()
            .filter(|one| !self.at_kuma.get(&one.name).is_some_and(Proxy::is_connected));
        let mut withdrawn = Vec::new();
        for stand_in in moved.filter_map(|one| self.at_kuma.get(&format!("{}{AT_URSA}", one.name))) {
            let endpoints = delivery::endpoints(stand_in);
            if endpoints.len() < stand_in.networking().inbound.len() {
                return Ok(Delivery::Unknown(Error::failed("the machine's address is a host name")));
            }
            withdrawn.extend(endpoints);
        }
        match withdrawn.is_empty() {
            true => Ok(Delivery::Confirmed),
            false => delivery::wait(&mut self.kuma, &self.mesh, &withdrawn, timeout),
        }
    }

    /// Fails if a machine runs at Kuma, and would lose calls or a protection at Ursa.
    fn require_movable(&mut self, machine: &Document, has_ipv4: bool) -> Result<()> {
        let Some(old) = self.at_kuma.get(&machine.name).filter(|old| old.is_connected()).cloned() else {
            return Ok(());
        };
        self.require_identity()?;
        self.require_services(machine)?;
        let mut list = |kind: &str| self.ursa.list(&planes::path(&self.mesh, kind), usize::MAX);
        let external = list("meshexternalservices")?;
        obstacles::require_egresses(&external, &Vec::from_iter(self.at_ursa.values()), &list("meshzoneaddresses")?)?;
        require(
            external.is_empty() || !list("meshidentities")?.is_empty(),
            "Ursa calls external services only with mutual TLS: turn on `mtls` at Kuma, and convert the mesh again",
        )?;
        let gateways = Parsed::all(self.kuma.list("/meshgateways", usize::MAX)?)?;
        obstacles::require_listeners(&old, &fields_of(machine)?.labels, &gateways, &Parsed::all(list("meshgateways")?)?)?;
        obstacles::require_redirection(old.networking(), has_ipv4)
    }

    /// Stores the stand-in of a machine whose sidecar is ready. Returns `false` if it is not.
    fn announce(&mut self, machine: &Document) -> Result<bool> {
        let name = &machine.name;
        let [new, old] = [&self.at_ursa, &self.at_kuma].map(|all| all.get(name).filter(|proxy| proxy.is_connected()));
        let (runs, calls) = match (new, old) {
            (Some(new), None) if new.is_ready() => {
                self.store_at_kuma(machine, true)?;
                ("Ursa", "Kuma")
            }
            (None, Some(old)) if old.is_ready() && old.has_listeners() => {
                require_same(old, &fields_of(machine)?)?;
                self.store_at_ursa(machine, true)?;
                let stand_in = format!("{name}{AT_URSA}");
                if self.at_kuma.get(&stand_in).is_some_and(Proxy::is_stand_in) {
                    let path = self.path(&stand_in);
                    self.kuma.call(Method::DELETE, &path, None)?;
                }
                ("Kuma", "Ursa")
            }
            _ => return Ok(false),
        };
        print_step(&format!("{} runs at {runs}, and has a stand-in at {calls}\n", line(name)))?;
        Ok(true)
    }

    fn store_at_ursa(&mut self, machine: &Document, is_ready: bool) -> Result<()> {
        let (path, file) = (self.path(&machine.name), fields_of(machine)?);
        let body = stand_in(&self.mesh, &machine.name, &file.labels, file.resource.get("networking"), is_ready);
        self.ursa.call(Method::PUT, &path, Some(&body)).map(drop)
    }

    fn store_at_kuma(&mut self, machine: &Document, is_ready: bool) -> Result<()> {
        let name = format!("{}{AT_URSA}", machine.name);
        let stored = self.at_kuma.get(&name);
        require(
            stored.is_none_or(Proxy::is_stand_in),
            format!("Kuma has another proxy with the name {name}: rename that one"),
        )?;
        let old = self.at_kuma.get(&machine.name).or(stored).ok_or_else(|| {
            Error::failed("this zone of Kuma has no such Dataplane: check --kuma, or apply the old Dataplane there with kumactl")
        })?;
        require_same(old, &fields_of(machine)?)?;
        let (path, body) = (
            self.path(&name),
            stand_in(
                &self.mesh,
                &name,
                &old.labels,
                old.resource.pointer("/dataplane/networking"),
                is_ready,
            ),
        );
        self.kuma
            .call(Method::PUT, &path, Some(&body))
            .map(drop)
            .map_err(|error| error.about("Kuma"))
    }

    /// Fails if the converted MeshServices of a zone were not applied. A moved sidecar could not call them.
    fn require_services(&mut self, machine: &Document) -> Result<()> {
        const MEMBER: &str = "kuma-2/service";
        const ADVICE: &str = "apply each folder zones/ZONE of `ursactl migrate` at its zone";
        let services = self.ursa.list(&planes::path(&self.mesh, "meshservices"), usize::MAX)?;
        let is_applied_here = |one: &Value| label(one, labels::ORIGIN) == "zone" && label(one, labels::MANAGED_BY).is_empty();
        let has_service = !fields_of(machine)?.networking.inbound.is_empty() && !label(&machine.value, kuma_tags::LABEL).is_empty();
        require(
            !has_service || services.iter().any(is_applied_here),
            format!("this zone lacks its converted services: {ADVICE}"),
        )?;
        let present = BTreeSet::from_iter(services.iter().map(|one| label(one, MEMBER)));
        let joined = self.ursa.list(&planes::path(&self.mesh, "meshmultizoneservices"), usize::MAX)?;
        let joined = Parsed::<Specified<MultiZoneServiceSpec>>::all(joined)?;
        let selected = joined
            .iter()
            .filter_map(|one| one.spec.selector.mesh_service.match_labels.get(MEMBER));
        let selected = selected.map(String::as_str);
        let missing = listed(selected.filter(|name| !present.contains(name)));
        require(missing.is_empty(), format!("no zone has the services {missing}: {ADVICE}"))
    }

    /// Fails if Kuma has mutual TLS, and a moved sidecar would not.
    fn require_identity(&mut self) -> Result<()> {
        let mesh: KumaMesh = self.kuma.read_as(&format!("/meshes/{}", part(&self.mesh)))?;
        let has_tags = !mesh.mtls.enabled_backend.is_empty();
        let issues = |identity: &Identity| {
            identity
                .status
                .conditions
                .iter()
                .any(|one| one.kind == "Ready" && one.status == "True")
        };
        let is_needed = has_tags || self.at_kuma.values().any(|proxy| !proxy.insight.mtls.issued_backend.is_empty());
        let all = planes::identities(&mut self.ursa, &self.mesh)?;
        require(
            !is_needed || all.iter().any(|one| issues(one) && (!has_tags || planes::has_kuma_form(one))),
            "Kuma has mutual TLS, but Ursa's zone issues no such certificates: apply the resources that `ursactl migrate` wrote, and run `ursactl check`",
        )
    }
}

/// Builds the Dataplane that stands in for a proxy. It keeps the fields of `networking` that Ursa does not know.
fn stand_in(mesh: &str, name: &str, given: &Tags, networking: Option<&Value>, is_ready: bool) -> Value {
    let (mut given, mut networking) = (given.clone(), networking.cloned().unwrap_or_default());
    given.remove(labels::DISPLAY_NAME);
    given.insert(labels::STAND_IN.into(), "true".into());
    let inbounds = networking.get_mut("inbound").and_then(Value::as_array_mut).into_iter().flatten();
    for inbound in inbounds
        .filter(|inbound| inbound["state"] != "Ignored")
        .filter_map(Value::as_object_mut)
    {
        // Before version 2.6, Kuma reads only `health`.
        inbound.insert("health".into(), json!({"ready": is_ready}));
        inbound.insert("state".into(), if is_ready { "Ready" } else { "NotReady" }.into());
    }
    json!({"type": "Dataplane", "mesh": mesh, "name": name, "labels": given, "networking": networking})
}

/// Fails if a converted Dataplane has another address, other ports or other tags than its proxy has at Kuma now.
fn require_same(old: &Proxy, file: &Parsed<Dataplane>) -> Result<()> {
    let (old, new) = (old.networking(), &file.networking);
    let tags = old.inbound.iter().flat_map(|inbound| &inbound.tags).chain(&old.gateway.tags);
    let tags = BTreeSet::from_iter(tags.map(|(key, value)| (key.as_str(), value.as_str())));
    let converted = kuma_tags::decode(label(&file.resource, kuma_tags::LABEL)).unwrap_or_default();
    let differing = tags.symmetric_difference(&converted).filter(|(key, _)| *key != labels::ZONE);
    let mut differences = Vec::from_iter(differing.map(|(key, value)| format!("the tag {key}={value}")));
    let ports = |networking: &Networking| BTreeSet::from_iter(networking.inbound.iter().map(|inbound| inbound.port));
    differences.extend((ports(old) != ports(new)).then(|| "the ports".to_owned()));
    let has_address = [&old.address, &old.advertised_address].contains(&&new.address);
    differences.extend((!has_address).then(|| "the address".to_owned()));
    let message = format!(
        "the file differs from Kuma's Dataplane in {}: export and convert the mesh again",
        listed(&differences)
    );
    require(differences.is_empty(), message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stand_in_keeps_unknown_fields_and_ignored_inbounds() {
        let networking = |first: Value| json!({"advertisedAddress": "a", "inbound": [first, {"port": 81, "state": "Ignored"}]});
        let built = stand_in("m", "web", &Tags::new(), Some(&networking(json!({"port": 80, "later": 1}))), false);
        let withdrawn = networking(json!({"port": 80, "later": 1, "state": "NotReady", "health": {"ready": false}}));
        assert_eq!(built.get("networking"), Some(&withdrawn));
    }

    #[test]
    fn dataplane_file_that_differs_from_kumas_state_is_rejected() {
        let tags = json!({"kuma.io/service": "web", "kuma.io/zone": "east", "env": "dev"});
        let old =
            Proxy::new(json!({"dataplane": {"networking": {"address": "10.0.0.1", "inbound": [{"port": 80, "tags": tags}]}}})).unwrap();
        let check = |tags: &str, address: &str, port: u16| {
            let file = json!({"labels": {kuma_tags::LABEL: tags}, "networking": {"address": address, "inbound": [{"port": port}]}});
            require_same(&old, &Parsed::new(file).unwrap()).map_err(|error| error.to_string())
        };
        assert_eq!(check("env=dev kuma.io/service=web", "10.0.0.1", 80), Ok(()));
        let refusal = check("kuma.io/service=web", "10.0.0.2", 81).unwrap_err();
        assert!(
            ["env=dev", "ports", "address"].iter().all(|part| refusal.contains(part)),
            "{refusal}"
        );
    }
}
