//! The command `global-cp restore`: makes the data folder of the first node of a new control plane from a backup. `global-cp run` can start
//! on that folder.

use std::{path::PathBuf, sync::Arc};

use anyhow::{Context, Result};
use futures::future::BoxFuture;
use ursa_model::Timestamp;
use ursa_plane::offline;
use ursa_runtime::config;
use ursa_store::{
    backup::restore,
    disk::{Disk, RealDisk},
};

use crate::{
    backup,
    config::{Config, Overrides},
    recover,
};

/// Flags of `global-cp restore`.
#[derive(clap::Args)]
pub struct Args {
    /// The backup file.
    #[arg(long, value_name = "FILE")]
    from: PathBuf,
    /// Identity file that decrypts the backup.
    #[arg(long, value_name = "FILE")]
    identity: PathBuf,
    /// Configuration file of the new node; its `data_dir`, `node.id` and `cluster` are used.
    #[arg(long, value_name = "FILE", env = "CONFIG_PATH")]
    config: Option<PathBuf>,
    #[command(flatten)]
    overrides: Overrides,
}

/// Runs the command and prints what was made.
///
/// # Errors
/// Fails if the backup is incomplete or encrypted to other recipients, or if the data folder is not empty. Nothing was written in
/// that case, and the message says what to do.
pub fn run(args: &Args) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let config = config::load::<Config>(args.config.as_deref(), &args.overrides)?.validate()?;
        let store = offline::store_config(&config.data_dir, config.node.id, config.cluster.as_ref(), &config.encryption)?;
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        recover::own(&config.data_dir)?;
        restore::is_possible(&store, &*disk)?;
        let from = backup::open(&args.from, &args.identity)?;
        let head = from.head.clone();
        eprint!("{}", backup::shown(&head));
        let state = from.state().with_context(|| format!("{}", args.from.display()))?;
        let (history, origin) = restore::restore(&store, &disk, &head, &state, Timestamp::now()).await?;
        println!(
            "{} is restored as history {history}, which goes on from history {} at revision {}; its revisions begin at {}.",
            config.data_dir.display(),
            origin.history,
            origin.revision,
            origin.begins
        );
        println!(
            "Start it with `global-cp run`. It has the tokens and keys of the old control plane, whose remaining nodes must not run any more."
        );
        let key = config.data_dir.join(ursa_store::seal::KEK_FILE);
        if key.exists() {
            println!(
                "What is in it is encrypted, with a key that was made now: keep a copy of {} elsewhere.",
                key.display()
            );
        }
        if config.cluster.is_some() {
            println!("The other nodes join it with empty folders and `cluster.first_start: wait`.");
        }
        if config.cluster.is_none() && config.tls.cert_file.is_none() && !config.data_dir.join("tls").exists() {
            println!(
                "It will make a new CA for its servers, which zones and clients do not know: to spare them that, copy `tls` of the old data folder into {} before the first start.",
                config.data_dir.display()
            );
        }
        Ok(())
    })
}
