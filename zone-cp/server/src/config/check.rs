//! The part of `zone-cp run --check` that reads the files which only a zone has.

use anyhow::{Context, Result};
use ursa_plane::commands::check::{self, warn_if_unreadable};
use ursa_runtime::tls;

use super::Config;
use crate::{signing::vault::Vault, traffic::Exporter};

impl Config {
    /// Reads the files that the configuration names, as the start does, and prints the result.
    ///
    /// # Errors
    /// A file would stop the start.
    pub fn check_files(&self) -> Result<()> {
        let api = Some(&self.kubernetes.global_api).filter(|api| self.kubernetes.enabled && !api.address.is_empty());
        for (setting, file) in [
            ("global.token_file", self.global.token_file.as_ref()),
            ("vault.token_file", self.vault.token_file.as_ref()),
            ("vault.jwt_file", Some(&self.vault.jwt_file).filter(|_| !self.vault.role.is_empty())),
            ("kubernetes.global_api.ca_file", api.map(|api| &api.ca_file)),
            ("kubernetes.global_api.token_file", api.map(|api| &api.token_file)),
        ] {
            if let Some(file) = file {
                warn_if_unreadable(setting, file);
            }
        }
        let own = [
            self.check_global_ca().context("global.ca_file"),
            Vault::new(&self.vault).map(drop),
            Exporter::check(&self.traffic.otlp),
        ];
        check::run(&self.node_settings(), &self.login, own)
    }

    fn check_global_ca(&self) -> Result<()> {
        if let Some(file) = self.global.ca_file.as_ref().filter(|_| self.is_federated()) {
            tls::server_verifier(tls::read_pem(file)?.as_bytes())?;
        }
        Ok(())
    }
}
