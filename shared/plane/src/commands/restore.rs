//! The command `restore`: makes the data folder of the first node of a new control plane from a backup.

use std::{path::PathBuf, sync::Arc};

use anyhow::{Context, Result, bail};
use futures::future::BoxFuture;
use ursa_model::Timestamp;
use ursa_runtime::tls::ServerCa;
use ursa_store::{
    backup::restore,
    disk::{FileSystem, RealDisk},
};

use super::{NodeConfig, backup};
use crate::owner::Owner;

/// Flags of the command `restore`.
#[derive(clap::Args)]
pub struct RestoreArgs {
    /// The backup file.
    #[arg(long, value_name = "FILE")]
    from: PathBuf,
    /// Identity file that decrypts the backup.
    #[arg(long, value_name = "FILE")]
    identity: PathBuf,
    /// Configuration file of the new node; its `data_dir`, `node.id` and `cluster` are used.
    #[arg(long, value_name = "FILE", env = "CONFIG_PATH")]
    config: Option<PathBuf>,
    /// The folder for all data of this node.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

/// Runs the command and prints what was made.
///
/// # Errors
/// Fails if the backup is incomplete, encrypted to other recipients or of another control plane, or if the data folder is not empty.
/// Nothing was written in that case, and the message says what to do.
pub fn run<C: NodeConfig>(args: &RestoreArgs) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let node = C::read(args.config.as_deref(), args.data_dir.as_deref(), true)?;
        let (store, dir, tls) = (node.store_config()?, node.data_dir.display(), node.data_dir.join("tls"));
        let disk: Arc<dyn FileSystem> = Arc::new(RealDisk);
        node.require_own_folder()?;
        restore::is_possible(&store, &*disk)?;
        let from = backup::open(&args.from, &args.identity)?;
        let head = from.head.clone();
        eprint!("{}", backup::shown(&head));
        let state = from.state().with_context(|| format!("{}", args.from.display()))?;
        if let Some(other) = node.owner().other_owner(state.view()) {
            bail!(
                "{} is a backup of {other}, and this is {}: nothing was changed",
                args.from.display(),
                node.owner()
            );
        }
        let left_out = state
            .view()
            .iter()
            .filter(|stored| C::is_transient(stored))
            .map(|stored| stored.key.clone());
        let (history, origin) = restore::restore(&store, &disk, &head, &state, left_out.collect(), Timestamp::now()).await?;
        if let Some(ca) = head.server_ca.as_ref().filter(|_| !ServerCa::exists(&tls)) {
            ca.write(&tls).with_context(|| format!("cannot write {}", tls.display()))?;
        }
        println!(
            "{dir} is restored as history {history}, which goes on from history {} at revision {}; its revisions begin at {}.",
            origin.history, origin.revision, origin.begins
        );
        println!(
            "Start it with `{} run`. It has the tokens and keys of the old control plane, whose remaining nodes must not run any more.",
            C::PROGRAM
        );
        let until = match node.owner() {
            Owner::Global => "a zone connects and hands the revocations back",
            Owner::Zone(_) => "the zone has its recovery kit",
        };
        println!(
            "Tokens that were ended after the backup are valid until {until}. `ursactl token list` lacks the tokens that were issued after \
             the backup. If a user's token has leaked, run `ursactl token rotate-key user --revoke-old` when all zones are connected."
        );
        let key = node.data_dir.join(ursa_store::seal::KEK_FILE);
        if key.exists() {
            println!(
                "What is in it is encrypted, with a key that was made now: keep a copy of {} elsewhere.",
                key.display()
            );
        }
        if node.cluster.is_some() {
            println!("The other nodes join it with empty folders and `cluster.first_start: wait`.");
        } else if node.tls.cert_file.is_none() && !tls.exists() {
            println!(
                "It will make a new CA for its servers, which zones and clients do not know: to spare them that, copy `tls` of the old data folder into {dir} before the first start."
            );
        }
        Ok(())
    })
}
