//! The command `token`: issues an administrator's token from a node's data folder, for an owner who is locked out of the API.

use std::{path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context, Result, anyhow};
use clap::Subcommand;
use futures::future::BoxFuture;
use time::OffsetDateTime;
use ursa_backend::{ADMIN, keys};
use ursa_model::{Kind, duration::GoDuration};
use ursa_pki::token::{self, TokenSecretFamily, UserClaims};
use ursa_store::{
    backup::recover,
    disk::{FileSystem, RealDisk},
};

use super::NodeConfig;

/// Subcommands of the command `token`.
#[derive(Subcommand)]
pub enum AdminTokenCommand {
    /// Print a new administrator's token. It reads the signing key from the data folder, whether or not the node is running.
    Admin {
        /// The user's name, for the audit log.
        #[arg(long, default_value = ADMIN, value_parser = clap::builder::NonEmptyStringValueParser::new())]
        name: String,
        /// How long the token is valid, such as 30m or 24h.
        #[arg(long, value_name = "TIME", default_value = "1h", value_parser = life)]
        valid_for: Duration,
        /// The node's configuration file.
        #[arg(long, value_name = "FILE", env = "CONFIG_PATH")]
        config: Option<PathBuf>,
        /// The folder for all data of this node.
        #[arg(long, value_name = "DIR")]
        data_dir: Option<PathBuf>,
    },
}

fn life(text: &str) -> Result<Duration> {
    let life = text.parse::<GoDuration>().map_err(|why| anyhow!("{why}"))?.0;
    Some(life).filter(|life| life.as_secs() > 0).context("must be at least a second")
}

/// Runs the command and prints the token.
///
/// # Errors
/// Fails if the data folder cannot be read, or has no usable signing key.
pub fn run<C: NodeConfig>(command: &AdminTokenCommand) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let AdminTokenCommand::Admin {
            name,
            valid_for,
            config,
            data_dir,
        } = command;
        let node = C::read(config.as_deref(), data_dir.as_deref(), true)?;
        let disk: Arc<dyn FileSystem> = Arc::new(RealDisk);
        let view = recover::peek(&node.store_config()?, &disk).await;
        let view = view.with_context(|| format!("cannot read {}; if the node is running, try again", node.data_dir.display()))?;
        let secrets: Vec<_> = view.list(Kind::GlobalSecret).cloned().collect();
        let signer = TokenSecretFamily::user().signing_key(keys::named(&secrets));
        let (key_id, key) = signer.context("cannot sign a token; a node makes a missing key when it starts")?;
        let claims = UserClaims {
            name: name.clone(),
            groups: vec![ADMIN.to_owned()],
        };
        let issued = token::issue(&key, &key_id, &claims, *valid_for, OffsetDateTime::now_utc())?;
        println!("{}", issued.token);
        eprintln!("The token has the id {}. `ursactl token list` does not show it.", issued.jti);
        Ok(())
    })
}
