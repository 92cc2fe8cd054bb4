//! The part of `zone-cp run --check` that reads the files which only a zone has.

use anyhow::{Context, Result};
use ursa_api::tokens::TokenKind;
use ursa_diagnosis::check::tokens::describe;
use ursa_plane::commands::check::{self, warn_if_unreadable};
use ursa_runtime::{text, tls};

use super::Config;
use crate::{signing::vault::VaultClient, traffic::OtlpExporter};

const MAX_TOKEN_BYTES: u64 = 64 * 1024;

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
            ("vault.jwt_file", (!self.vault.role.is_empty()).then_some(&self.vault.jwt_file)),
            ("kubernetes.global_api.ca_file", api.map(|api| &api.ca_file)),
            ("kubernetes.global_api.token_file", api.map(|api| &api.token_file)),
        ] {
            if let Some(file) = file {
                warn_if_unreadable(setting, file);
            }
        }
        if let Some(doubt) = self.token_doubt() {
            eprintln!("warning: global.token_file: {doubt}. The program starts, but cannot join the global control plane");
        }
        let own = [
            self.check_global_ca().context("global.ca_file"),
            check::distinct_addresses(("api.address", self.api.address), ("dp_server.address", self.dp_server.address)),
            VaultClient::new(&self.vault).map(drop),
            OtlpExporter::check(&self.traffic.otlp),
        ];
        check::run(&self.node_settings(), &self.login, own)
    }

    /// Says why the global control plane will refuse the token in `global.token_file`. It does not verify the signature.
    fn token_doubt(&self) -> Option<String> {
        let token = text::jwt(&text::read(self.global.token_file.as_ref()?, MAX_TOKEN_BYTES).ok()?).ok();
        match token.as_deref().and_then(describe) {
            None => Some("the file has no token".to_owned()),
            Some(token) if token.kind == TokenKind::Zone && token.holder == self.zone.as_str() => None,
            Some(token) => Some(format!("the token is that of {}", token.title())),
        }
    }

    fn check_global_ca(&self) -> Result<()> {
        if let Some(file) = self.global.ca_file.as_ref().filter(|_| self.is_federated()) {
            tls::server_verifier(tls::read_pem(file)?.as_bytes())?;
        }
        Ok(())
    }
}
