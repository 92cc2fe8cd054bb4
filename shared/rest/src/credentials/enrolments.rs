//! Enrols machines. A user who may generate zone or dataplane tokens creates an enrolment token. A machine exchanges that token for its own
//! credential. All machines of a [`fleet`] use the same enrolment token.
//!
//! A global control plane enrols zones; a zone control plane enrols workloads. The token contains what the machine needs to find and verify the
//! control plane: its addresses, and the CA of its certificate.

use std::{sync::Arc, time::Duration};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use http::{StatusCode, Uri, header};
use serde::Deserialize;
use serde_json::json;
use sha2::{Digest, Sha256};
use ursa_api::writes::{EnrolmentToken, MachineCredential};
use ursa_backend::keys;
use ursa_model::{
    FieldViolations, Kind, Labels, Resource, ResourceKey, Timestamp,
    kind::{
        access_role::{AccessVerb, RequestedAction},
        enrolment::{Enrolment, EnrolmentPurpose, EnrolmentUse, MAX_MACHINES},
        zone_insight::ZoneInsight,
    },
    name,
};
use ursa_pki::token::{DataplaneClaims, TokenSecretFamily, ZoneClaims};
use ursa_state::{PutOp, WriteOp, WritePrecondition};
use uuid::Uuid;

use super::tokens::{MACHINE_LIFE, Subject, life, refuse, sign};
use crate::base::{Error, HandlerResult, ok, reply};
use crate::routing::{ApiRoute, RequestContext, TypedBody};
use crate::writing::{Write, WriteId, commit_with, rejected};
use crate::{EnrolmentEndpoint, routes};

mod fleet;

const CREATE: &str = "Could not make an enrolment";
const ACCESS: &str = "make an enrolment";
const HOUR: Duration = Duration::from_secs(3600);
/// Maximum lifetime of a token. A machine image may be started days after it was built.
const LONGEST: Duration = Duration::from_secs(30 * 24 * 3600);
/// Maximum lifetime of a fleet's token, which stays in the launch template of an autoscaling group.
const LONGEST_OF_FLEET: Duration = Duration::from_secs(365 * 24 * 3600);
/// How long an expired enrolment is kept, in milliseconds. After that, creating any enrolment removes it.
const KEPT: u64 = 7 * 24 * 3600 * 1000;
/// Maximum number of expired enrolments removed by one write.
const MAX_REMOVED: usize = 100;
const MAX_ADDRESSES: usize = 16;
const MAX_INSTALLATION: usize = 64;

pub(super) fn routes() -> Vec<ApiRoute> {
    routes! { [tag: "Access", lenient: true]
        /// Create an enrolment token for one machine, or for several of a workload
        POST "/enrolments" => post, AnyRole(ACCESS), condition: "The role must allow issuing the machine's token.", status: [201],
            example: r#"{"name": "east", "validFor": "1h", "replace": false, "addresses": ["https://global.example.com:5682"]}"#;
        /// Exchange the secret of an enrolment token for a credential
        POST "/enrolments/{name}/redeem" => redeem, Public, example: r#"{"secret": "…", "installation": "an-id-that-it-keeps"}"#;
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn digest(secret: &str) -> String {
    hex(&Sha256::digest(secret))
}

fn put(key: ResourceKey, labels: Labels, enrolment: &Enrolment, expect: WritePrecondition) -> Result<WriteOp, Error> {
    let spec = serde_json::to_value(enrolment).map_err(|_| Error::internal(CREATE))?;
    Ok(WriteOp::Put(PutOp {
        key,
        labels,
        spec,
        status: None,
        owner: None,
        expect,
    }))
}

fn entrance(call: &RequestContext) -> Result<&EnrolmentEndpoint, Error> {
    let entrance = call.api().entrance.as_ref();
    entrance.ok_or_else(|| Error::bad_request("machines cannot enrol at this address"))
}

/// A request for an enrolment token.
#[derive(Default, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
struct EnrolmentRequest {
    /// `zone` at the global control plane, and `workload` at a zone.
    kind: String,
    name: String,
    mesh: String,
    valid_for: String,
    replace: bool,
    /// URLs of this control plane.
    addresses: Vec<String>,
    /// The number of machines that may join with the token. The default is one.
    machines: Option<u32>,
}

impl EnrolmentRequest {
    /// Validates the request, and returns the enrolment to store. Fails if the caller lacks permission to create it.
    fn enrolment(self, call: &RequestContext, secret: &str, now: Timestamp) -> Result<Enrolment, Error> {
        let Self { kind, name, mesh, .. } = self;
        let machines = self.machines.filter(|machines| *machines != 1);
        let purpose = if call.api().site.is_global() {
            EnrolmentPurpose::Zone
        } else {
            EnrolmentPurpose::Workload
        };
        let claims = DataplaneClaims {
            mesh: if mesh.is_empty() { "default".to_owned() } else { mesh.clone() },
            workload: name.clone(),
            ..DataplaneClaims::default()
        };
        match purpose {
            EnrolmentPurpose::Zone => call.require(&[RequestedAction::Other(AccessVerb::GenerateZoneToken)], ACCESS)?,
            EnrolmentPurpose::Workload => call.require_token(&claims, ACCESS)?,
        }
        let mut found = FieldViolations::default();
        match (kind.as_str(), purpose) {
            ("" | "zone", EnrolmentPurpose::Zone) | ("" | "workload", EnrolmentPurpose::Workload) => {}
            ("workload", _) => found.add("kind", "must be zone here: workloads are let in by the control plane of their zone"),
            ("zone", _) => found.add("kind", "must be workload here: zones are let in by the global control plane"),
            _ => found.add("kind", "must be zone or workload"),
        }
        if name.is_empty() {
            found.add("name", "cannot be empty");
        } else if !name::is_dns1035_label(&name) {
            found.add("name", name::InvalidNameError::NotLabel.to_string());
        }
        let mesh = mesh_of(call, purpose, &mesh, &mut found);
        let life = life(&self.valid_for, Some(HOUR), &mut found);
        match machines {
            None if life > LONGEST => found.add("validFor", "must be at most 720h"),
            Some(_) if purpose == EnrolmentPurpose::Zone => {
                found.add("machines", "is only for workloads: a zone's further machines join as nodes")
            }
            Some(count) if !(1..=MAX_MACHINES).contains(&count) => {
                found.add("machines", format!("must be in the range [1, {MAX_MACHINES}]"))
            }
            Some(_) if life > LONGEST_OF_FLEET => found.add("validFor", "must be at most 8760h"),
            _ => {}
        }
        let addresses = addresses_of(call, self.addresses, &mut found);
        refuse(found)?;
        Ok(Enrolment {
            purpose,
            name,
            mesh,
            digest: digest(secret),
            expires: Timestamp(now.0.saturating_add(u64::try_from(life.as_millis()).unwrap_or(u64::MAX))).rfc3339(),
            addresses,
            replace: self.replace,
            used: None,
            machines,
        })
    }
}

/// The workload's mesh, or `None` for a zone. Adds a violation if the mesh does not exist.
fn mesh_of(call: &RequestContext, purpose: EnrolmentPurpose, given: &str, found: &mut FieldViolations) -> Option<String> {
    let mesh = match (purpose, given) {
        (EnrolmentPurpose::Zone, "") => return None,
        (EnrolmentPurpose::Zone, _) => {
            found.add("mesh", "must be left out: a zone belongs to all meshes");
            return None;
        }
        (EnrolmentPurpose::Workload, "") => "default",
        (EnrolmentPurpose::Workload, mesh) => mesh,
    };
    if ResourceKey::mesh_itself(mesh).ok().and_then(|key| call.catalog.get(&key)).is_none() {
        found.add("mesh", format!("{mesh:?} does not exist"));
    }
    Some(mesh.to_owned())
}

/// Validates the URLs at which the machine will reach this control plane. If none are given, it uses the host of this request.
fn addresses_of(call: &RequestContext, mut addresses: Vec<String>, found: &mut FieldViolations) -> Vec<String> {
    if addresses.is_empty() {
        let host = call.headers.get(header::HOST).and_then(|host| host.to_str().ok());
        let host = host.or_else(|| call.uri.authority().map(|authority| authority.as_str()));
        addresses.extend(host.map(|host| format!("https://{host}")));
    }
    if addresses.is_empty() || addresses.len() > MAX_ADDRESSES {
        found.add("addresses", format!("must have 1 to {MAX_ADDRESSES} URLs of this control plane"));
    }
    for (n, address) in addresses.iter().enumerate() {
        if host(address).is_none() {
            found.add(format!("addresses[{n}]"), "must be a URL such as https://global.example.com:5682");
        }
    }
    addresses
}

/// Removes enrolments that expired more than [`KEPT`] before `now`.
fn remove_old(call: &RequestContext, now: Timestamp) -> Vec<WriteOp> {
    let is_over = |resource: &&Arc<Resource>| {
        let stored = resource.spec::<Enrolment>();
        stored.is_ok_and(|stored| stored.has_ended(Timestamp(now.0.saturating_sub(KEPT))))
    };
    let all = call.catalog.list(Kind::Enrolment);
    // Skip the Enrolments that record which machines have joined with a shared (fleet) token. Such a record is kept as long as its machine
    // exists.
    let old = all
        .iter()
        .filter(|resource| resource.owner.is_none() && resource.label(ursa_backend::fleet::MACHINE).is_none())
        .filter(is_over)
        .take(MAX_REMOVED)
        .map(|resource| WriteOp::Delete {
            key: resource.key.clone(),
            expect: WritePrecondition::Any,
        });
    old.collect()
}

async fn post(call: RequestContext, body: TypedBody<EnrolmentRequest>) -> HandlerResult<EnrolmentToken> {
    let entrance = entrance(&call)?;
    let request = body.fields(&call).await?;
    // Two random UUIDs give a secret with 244 random bits.
    let secret = format!("{}{}", Uuid::new_v4().simple(), Uuid::new_v4().simple());
    let id = Uuid::new_v4().simple().to_string();
    let now = Timestamp::now();
    let enrolment = request.enrolment(&call, &secret, now)?;
    let expires = enrolment.expires.clone();
    let token = json!({
        "kind": enrolment.purpose, "id": id, "secret": secret, "name": enrolment.name, "mesh": enrolment.mesh,
        "addresses": enrolment.addresses, "ca": entrance.ca_pem.as_ref(), "expires": expires,
    });
    let token = format!("ursa1.{}", URL_SAFE_NO_PAD.encode(token.to_string()));
    let key = ResourceKey::new(Kind::Enrolment, "", &id).map_err(|_| Error::internal(CREATE))?;
    let mut ops = vec![put(key.clone(), Labels::new(), &enrolment, WritePrecondition::Absent)?];
    ops.extend(remove_old(&call, now));
    let write = Write::new(key.to_string(), ops, Vec::new(), WriteId::of(&call, secret.as_bytes())?, None);
    let answer = EnrolmentToken { id, expires, token };
    commit_with(&call, write, |applied, _, _| match &applied.rejected {
        Some((_, reason)) => Err(rejected(reason, &key, CREATE)),
        None => reply(StatusCode::CREATED, &answer),
    })
    .await
}

/// The host of a URL, with brackets if it is an IPv6 address.
fn host(url: &str) -> Option<String> {
    let url: Uri = url.parse().ok()?;
    (url.scheme_str() == Some("https")).then(|| url.host().map(str::to_owned))?
}

/// The secret of an enrolment token, and an id that the machine sends at every attempt.
#[derive(Default, Deserialize, schemars::JsonSchema)]
#[serde(default)]
struct RedeemRequest {
    secret: String,
    installation: String,
}

/// Returns the id of all tokens that an enrolment for one machine gives.
fn token_id(enrolment: &str) -> String {
    Uuid::try_parse(enrolment).map_or_else(|_| enrolment.to_owned(), |id| id.to_string())
}

/// Refuses an enrolment whose token is revoked, or that a restore may have brought back. A zone takes its enrolments from its recovery kit.
fn require_not_revoked(call: &RequestContext, stored: &Resource, enrolment: &Enrolment) -> Result<(), Error> {
    let mesh = enrolment.mesh.as_deref().unwrap_or_default();
    let family = match enrolment.purpose {
        EnrolmentPurpose::Zone if call.catalog.durable.is_from_backup(stored) => {
            return Err(Error::not_enrolled(
                "the token was made before the control plane was restored; have a new one made",
            ));
        }
        EnrolmentPurpose::Zone => TokenSecretFamily::zone(),
        EnrolmentPurpose::Workload => TokenSecretFamily::dataplane(mesh),
    };
    match keys::known(&call.catalog, &family, mesh).revoked.contains(&token_id(stored.name())) {
        true => Err(Error::not_enrolled("the token was revoked; have a new one made")),
        false => Ok(()),
    }
}

async fn redeem(call: RequestContext, body: TypedBody<RedeemRequest>) -> HandlerResult<MachineCredential> {
    entrance(&call)?;
    let RedeemRequest { secret, installation } = body.fields(&call).await?;
    if installation.is_empty()
        || installation.len() > MAX_INSTALLATION
        || !installation.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'-')
    {
        let reason = format!("must be 1 to {MAX_INSTALLATION} letters, digits and hyphens, the same at every attempt of one machine");
        return Err(Error::invalid_field("Invalid request", "installation", reason));
    }
    let key = ResourceKey::new(Kind::Enrolment, "", call.param("name")).ok();
    let stored = key.and_then(|key| call.catalog.get(&key).cloned());
    let found = stored.and_then(|stored| Some((stored.spec::<Enrolment>().ok()?, stored)));
    let Some((enrolment, stored)) = found.filter(|(enrolment, _)| enrolment.digest == digest(&secret)) else {
        return Err(Error::not_enrolled(
            "the token is not known here: it was revoked, or another control plane made it; have a new one made",
        ));
    };
    if let Some(used) = &enrolment.used
        && used.installation != installation
    {
        let from = if used.from.is_empty() { "another machine" } else { &used.from };
        return Err(Error::not_enrolled(format!(
            "the token was used at {} by {from}; have a new one made for this machine",
            used.at
        )));
    }
    if enrolment.has_ended(Timestamp::now()) {
        return Err(Error::not_enrolled(format!(
            "the token expired at {}; have a new one made",
            enrolment.expires
        )));
    }
    require_not_revoked(&call, &stored, &enrolment)?;
    let name = enrolment.name.clone();
    let is_online = ResourceKey::new(Kind::ZoneInsight, "", &name)
        .ok()
        .and_then(|key| call.catalog.get(&key));
    let is_online = is_online.is_some_and(|insight| insight.spec::<ZoneInsight>().is_ok_and(|insight| insight.is_online()));
    if enrolment.purpose == EnrolmentPurpose::Zone && is_online && !enrolment.replace && enrolment.used.is_none() {
        return Err(Error::not_enrolled(format!(
            "a zone {name} is online already; to put this machine in its place, have a token made with \"replace\": true"
        )));
    }
    let used = EnrolmentUse {
        installation: installation.clone(),
        at: Timestamp::now().rfc3339(),
        from: call.caller.peer.map(|peer| peer.ip().to_string()).unwrap_or_default(),
    };
    if let Some(limit) = enrolment.machines {
        return fleet::admit(&call, stored.name(), limit, &enrolment, used).await;
    }
    let answer = credential(&call, &enrolment, None).await?;
    if enrolment.used.is_some() {
        return ok(&answer);
    }
    let used = Enrolment {
        used: Some(used),
        ..enrolment
    };
    // If two machines redeem the token concurrently, the version precondition lets only one of them succeed.
    let op = put(
        stored.key.clone(),
        stored.labels.clone(),
        &used,
        WritePrecondition::Version(stored.version),
    )?;
    let id = WriteId::of(&call, installation.as_bytes())?;
    let write = Write::new(stored.key.to_string(), vec![op], Vec::new(), id, None);
    commit_with(&call, write, |applied, _, _| match &applied.rejected {
        Some(_) => Err(Error::not_enrolled(
            "the token was used by another machine at this moment; have a new one made for this one",
        )),
        None => ok(&answer),
    })
    .await
}

/// Signs the credential of an enrolled machine, and returns the response body that contains it. `machine` is the machine's name if it
/// joined with a token that several machines share.
async fn credential(call: &RequestContext, enrolment: &Enrolment, machine: Option<String>) -> Result<MachineCredential, Error> {
    let (entrance, name) = (entrance(call)?, &enrolment.name);
    let mesh = enrolment.mesh.clone().unwrap_or_default();
    let id = Some(token_id(call.param("name")));
    let issued = match enrolment.purpose {
        EnrolmentPurpose::Zone => {
            let claims = ZoneClaims {
                zone: name.clone(),
                scope: vec!["cp".to_owned()],
            };
            sign(
                call,
                TokenSecretFamily::zone(),
                String::new(),
                claims,
                MACHINE_LIFE,
                Subject { name: name.clone(), id },
            )
            .await?
        }
        EnrolmentPurpose::Workload => {
            let claims = DataplaneClaims {
                mesh: mesh.clone(),
                workload: name.clone(),
                machine,
                ..DataplaneClaims::default()
            };
            let subject = Subject {
                name: format!("{mesh}/{name}"),
                id,
            };
            sign(
                call,
                TokenSecretFamily::dataplane(&mesh),
                mesh.clone(),
                claims,
                MACHINE_LIFE,
                subject,
            )
            .await?
        }
    };
    let scheme = if enrolment.purpose == EnrolmentPurpose::Zone {
        "grpcs"
    } else {
        "https"
    };
    let hosts = enrolment.addresses.iter().filter_map(|address| host(address));
    let addresses: Vec<String> = hosts.map(|host| format!("{scheme}://{host}:{}", entrance.port)).collect();
    let valid_until = Timestamp(u64::try_from(issued.expires_at.unix_timestamp()).unwrap_or_default() * 1000).rfc3339();
    Ok(MachineCredential {
        kind: enrolment.purpose,
        name: name.clone(),
        mesh: enrolment.mesh.clone(),
        ca: entrance.ca_pem.to_string(),
        addresses,
        token: issued.token,
        valid_until,
    })
}
