//! `ursactl vm renew`: renews this machine's tokens long before they expire, and discovers new control plane nodes. A timer runs it every day. The
//! programs reload a new token by themselves.
use std::path::Path;

use clap::Args;
use hyper::Method;
use serde_json::{Value, json};
use time::OffsetDateTime;
use ursa_ctl_client::addresses;
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::contexts::SavedContext;
use ursa_ctl_client::error::Error;

use crate::configuration::{ca_file, global_file};
use crate::files::{CREDENTIALS, File, Journal, Reader};
use crate::plane::Plane;
use crate::record::Record;
use crate::stop::{InstallError, Result};
use crate::token::claims;
use crate::units::INGRESS;
use crate::{discovery, protection, system};

#[derive(Args, Clone, Debug)]
pub struct RenewArgs {
    /// Renew all tokens, even recent ones
    #[arg(long)]
    pub all: bool,
}

/// A token of this machine, and the control planes that can renew it.
struct Credential {
    path: String,
    reader: Reader,
    control_planes: Vec<String>,
    /// Path of the CA that signed the control planes' certificates.
    ca: String,
}

/// `ursactl vm renew`
pub(crate) fn renew(arguments: &RenewArgs) -> Result<()> {
    system::check_rights()?;
    let mut record = Record::read()?;
    let mut failures = Vec::new();
    if let Err(why) = discovery::update(&mut record) {
        failures.push(format!("the nodes of the control plane: {why}"));
    }
    let now = OffsetDateTime::now_utc().unix_timestamp();
    for credential in credentials(&record) {
        let Ok(token) = std::fs::read_to_string(&credential.path) else {
            continue;
        };
        if !arguments.all && !is_due(&claims(&token), now) {
            continue;
        }
        match credential.exchange(&token) {
            Ok(()) => println!("{} has a new token.", credential.path),
            Err(why) => failures.push(format!("{}: {why}", credential.path)),
        }
    }
    for plane in record.planes() {
        protection::finish(&mut record, plane);
    }
    match failures.is_empty() {
        true => Ok(()),
        false => Err(InstallError::failed(format!(
            "{}\nThe existing tokens stay in use.",
            failures.join("\n")
        ))),
    }
}

fn credentials(record: &Record) -> Vec<Credential> {
    let (by_zone, its_ca) = match record.is_zone() {
        true => (
            vec![format!("https://localhost:{}", record.ports(Plane::Zone).api)],
            Plane::Zone.ca(),
        ),
        false => (record.entrance.clone(), ca_file()),
    };
    let of_proxy = |path: String| Credential {
        path,
        reader: Reader::Proxies,
        control_planes: by_zone.clone(),
        ca: its_ca.clone(),
    };
    let of_zone = record.is_zone().then(|| {
        let global = Credential {
            path: global_file("zone.token"),
            reader: Reader::ControlPlane,
            control_planes: record.entrance.clone(),
            ca: global_file("global-ca.crt"),
        };
        [global, of_proxy(format!("{CREDENTIALS}/{INGRESS}.token"))]
    });
    let of_workloads = record.workloads.iter().map(|workload| of_proxy(workload.token_file()));
    of_zone.into_iter().flatten().chain(of_workloads).collect()
}

/// Whether two thirds of the token's lifetime have passed.
fn is_due(claims: &Value, now: i64) -> bool {
    let begin = claims["iat"].as_i64().or(claims["nbf"].as_i64());
    let life = begin.zip(claims["exp"].as_i64()).map(|(begin, end)| (begin, end - begin));
    life.is_some_and(|(begin, life)| now - begin > life / 3 * 2)
}

impl Credential {
    fn exchange(&self, token: &str) -> Result<()> {
        let asked = |why: Error| InstallError::failed(why.to_string());
        if self.control_planes.is_empty() {
            return Err(InstallError::failed(
                "the control plane that enrolled this machine is not known: enrol the machine again with a new token",
            ));
        }
        let ca =
            std::fs::read_to_string(&self.ca).map_err(|error| InstallError::because(format_args!("cannot read {}", self.ca), &error))?;
        let context = SavedContext {
            addresses: addresses(&self.control_planes).map_err(asked)?,
            ca,
            ..SavedContext::default()
        };
        let mut client = BlockingClient::new(&context).map_err(asked)?;
        let answer = client
            .call(Method::POST, "/tokens/renew", Some(&json!({"token": token.trim()})))
            .map_err(asked)?;
        let new = answer.text.trim();
        if claims(new).is_null() {
            return Err(InstallError::failed(format!("{} answers without a token", client.address())));
        }
        Journal::default().write(&File::new(Path::new(&self.path), new, self.reader))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_renewed_when_a_third_of_its_life_is_left() {
        let token = json!({"iat": 1000, "exp": 4000});
        assert_eq!([2999, 3001, 5000].map(|now| is_due(&token, now)), [false, true, true]);
        assert!(!is_due(&Value::Null, 5000));
    }
}
