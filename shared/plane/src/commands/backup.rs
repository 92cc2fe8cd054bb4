//! The command `backup`: writes all data of a running control plane into one encrypted file. Subcommands generate the keys and
//! inspect a backup. A backup gets its final name only when it is complete.

mod folder;

use std::{
    fs::File,
    io::{self, BufReader, BufWriter, IsTerminal, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};
use clap::Subcommand;
use futures::future::LocalBoxFuture;
use hyper::HeaderMap;
use serde_json::json;
use sha2::{Digest, Sha256};
use ursa_model::Timestamp;
use ursa_pki::age::{AgeIdentity, AgeRecipient};
use ursa_runtime::{fs, text};
use ursa_store::backup::{BackupHeader, BackupReader};

use super::{NodeConfig, admin::AdminConnectionArgs};
use crate::owner::Owner;

/// Maximum size of a key file: a few hundred keys.
const MAX_KEYS: u64 = 64 * 1024;
/// Number of downloaded bytes between two progress messages.
const STEP: u64 = 16 * 1024 * 1024;

/// Flags of the command `backup`.
#[derive(clap::Args)]
pub struct BackupArgs {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    take: CreateArgs,
}

/// Subcommands of the command `backup`.
#[derive(Subcommand)]
enum Command {
    /// Create a key pair: write the identity file (mode 0600) that decrypts backups, and print the recipient that encrypts them.
    ///
    /// Do not keep the file on the control plane: anyone who has it can read every Secret in these backups.
    Keys(Keys),
    /// Show what a backup contains, and check that it is complete.
    Inspect(Inspect),
}

#[derive(clap::Args)]
struct CreateArgs {
    /// Encrypt to this age recipient, as `backup keys` prints it. May be repeated; each recipient can decrypt the backup.
    #[arg(long = "recipient", value_name = "AGE1...")]
    recipients: Vec<String>,
    /// File with recipients, one on each line.
    #[arg(long, value_name = "FILE")]
    recipient_file: Option<PathBuf>,
    /// The file to write, or `-` for stdout. The file appears only when it is complete, and an existing file is never overwritten.
    #[arg(long, value_name = "FILE", conflicts_with = "out_dir")]
    out: Option<PathBuf>,
    /// Write a new file into this folder, named by the time: ursa-2026-12-20T23-14-18Z.age
    #[arg(long, value_name = "DIR")]
    out_dir: Option<PathBuf>,
    /// Number of backups to keep in the folder, including this one; older ones are removed when it is complete [default: all]
    #[arg(long, value_name = "N", requires = "out_dir", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    #[command(flatten)]
    access: AdminConnectionArgs,
}

#[derive(clap::Args)]
struct Keys {
    /// The identity file to write; it must not exist.
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
}

#[derive(clap::Args)]
struct Inspect {
    /// The backup file.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Identity file that decrypts the backup.
    #[arg(long, value_name = "FILE")]
    identity: PathBuf,
}

/// Runs the command and prints the result.
///
/// # Errors
/// Fails if the control plane is unreachable or refuses, if a file cannot be written, or if a file is not a backup. The message
/// says what to do.
pub fn run<C: NodeConfig>(args: &BackupArgs) -> LocalBoxFuture<'_, Result<()>> {
    Box::pin(async move {
        match &args.command {
            None => args.take.run::<C>().await,
            Some(Command::Keys(keys)) => keys.run(),
            Some(Command::Inspect(inspect)) => inspect.run(),
        }
    })
}

impl Keys {
    fn run(&self) -> Result<()> {
        if self.out.symlink_metadata().is_ok() {
            bail!("{} exists already and is left alone: name another file", self.out.display());
        }
        let identity = AgeIdentity::generate()?;
        let text = format!("# public key: {}\n{}\n", identity.recipient(), identity.secret_text());
        fs::write_atomic(&self.out, text.as_bytes(), fs::PRIVATE).with_context(|| format!("cannot write {}", self.out.display()))?;
        println!("{}", identity.recipient());
        eprintln!(
            "The identity is in {}. Keep it safe, and away from the control plane: without it no backup can be opened.",
            self.out.display()
        );
        Ok(())
    }
}

/// Reads the age identities in a file.
pub(crate) fn identities(path: &Path) -> Result<Vec<AgeIdentity>> {
    let text = text::read(path, MAX_KEYS).with_context(|| format!("cannot read {}", path.display()))?;
    AgeIdentity::read_all(&text).with_context(|| format!("{}", path.display()))
}

/// Opens a backup for reading.
pub(crate) fn open(file: &Path, identity: &Path) -> Result<BackupReader<BufReader<File>>> {
    let identities = identities(identity)?;
    let opened = File::open(file).with_context(|| format!("cannot open {}", file.display()))?;
    BackupReader::open(&identities, BufReader::with_capacity(1 << 20, opened)).with_context(|| format!("{}", file.display()))
}

/// Formats a backup's header for printing.
pub(crate) fn shown(head: &BackupHeader) -> String {
    let kinds: Vec<String> = head.kinds.iter().map(|(kind, count)| format!("  {count} {kind}\n")).collect();
    let origin = head.origin.as_ref().map(|origin| {
        format!(
            "goes on from history {} at revision {} ({} at {})\n",
            origin.history,
            origin.revision,
            origin.by.as_str(),
            origin.at.rfc3339()
        )
    });
    format!(
        "history {} at revision {} (changed {}), with the past from revision {} on\n{}taken {} by node {} of {:?}, version {}, feature level {}\n{} resources:\n{}",
        head.history,
        head.revision,
        head.changed.rfc3339(),
        head.oldest,
        origin.unwrap_or_default(),
        head.taken.rfc3339(),
        head.node,
        head.members.keys().collect::<Vec<_>>(),
        head.program,
        head.feature_level,
        head.resources(),
        kinds.concat()
    )
}

impl Inspect {
    fn run(&self) -> Result<()> {
        let backup = open(&self.file, &self.identity)?;
        let size = self.file.metadata().map(|meta| meta.len()).unwrap_or_default();
        print!("{}", shown(&backup.head));
        let content = backup.check().with_context(|| format!("{}", self.file.display()))?;
        // Only the resources name the control plane, and those of a newer version may be unreadable.
        match open(&self.file, &self.identity)?.state() {
            Ok(state) => println!(
                "It is a backup of {}.",
                Owner::Global.other_owner(state.view()).unwrap_or(Owner::Global)
            ),
            Err(why) => println!("This version cannot restore it: {why}."),
        }
        println!("{size} bytes, {content} bytes of content. The backup is complete.");
        Ok(())
    }
}

impl CreateArgs {
    fn recipients(&self, program: &str) -> Result<Vec<AgeRecipient>> {
        let mut texts = self.recipients.clone();
        if let Some(path) = &self.recipient_file {
            let text = text::read(path, MAX_KEYS).with_context(|| format!("cannot read {}", path.display()))?;
            let lines = text
                .lines()
                .map(str::trim)
                .filter(|line| !line.is_empty() && !line.starts_with('#'));
            texts.extend(lines.map(str::to_owned));
        }
        let parsed = texts.iter().map(|text| text.parse());
        let recipients: Vec<AgeRecipient> = parsed.collect::<Result<_, _>>()?;
        if recipients.is_empty() {
            bail!(
                "--recipient or --recipient-file is needed: a backup holds every Secret and is always encrypted; `{program} backup keys` makes a key"
            );
        }
        Ok(recipients)
    }

    async fn run<C: NodeConfig>(&self) -> Result<()> {
        let recipients = self.recipients(C::PROGRAM)?;
        let out = match (&self.out, &self.out_dir) {
            (Some(out), _) => out.clone(),
            (None, Some(dir)) => folder::new_file(dir)?,
            (None, None) => bail!("--out is needed: the file to write, or - for stdout; or --out-dir, a folder of backups"),
        };
        let admin = self.access.open::<C>()?;
        let texts: Vec<String> = recipients.iter().map(ToString::to_string).collect();
        let body = json!({ "recipients": texts });
        if out.as_os_str() == "-" {
            if io::stdout().is_terminal() {
                bail!("a backup is binary: name a file with --out, or redirect stdout");
            }
            let mut stdout = BufWriter::with_capacity(1 << 20, io::stdout().lock());
            let mut told = DownloadProgress::default();
            let take = |piece: &[u8]| told.count(piece).and_then(|()| Ok(stdout.write_all(piece)?));
            admin.download("/cluster/backup", &body, begun, take).await?;
            return stdout.flush().context("cannot write to stdout");
        }
        let mut file = PartialFile::create(&out)?;
        let (mut told, mut sum) = (DownloadProgress::default(), Sha256::new());
        let take = |piece: &[u8]| {
            told.count(piece)?;
            sum.update(piece);
            file.write(piece)
        };
        admin.download("/cluster/backup", &body, begun, take).await?;
        file.finish()?;
        eprintln!("{} bytes are in {}.", told.bytes, out.display());
        // Print the checksum in the format of `sha256sum -c`.
        let sum: String = sum.finalize().iter().map(|byte| format!("{byte:02x}")).collect();
        println!("{sum}  {}", out.display());
        if let (Some(dir), Some(keep)) = (&self.out_dir, self.keep) {
            for name in folder::prune(dir, &out, usize::try_from(keep)?)? {
                eprintln!("Removed {name}.");
            }
        }
        Ok(())
    }
}

fn begun(headers: &HeaderMap) {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or("?").to_owned();
    eprintln!(
        "History {} at revision {}, {} resources.",
        text("ursa-backup-history"),
        text("ursa-backup-revision"),
        text("ursa-backup-resources")
    );
}

/// Counts the downloaded bytes and prints the progress.
#[derive(Default)]
struct DownloadProgress {
    bytes: u64,
    told: u64,
}

impl DownloadProgress {
    fn count(&mut self, piece: &[u8]) -> Result<()> {
        self.bytes += piece.len() as u64;
        if self.bytes - self.told >= STEP {
            self.told = self.bytes;
            eprintln!("{} MiB ...", self.bytes >> 20);
        }
        Ok(())
    }
}

/// A temporary file that gets its final name when it is complete. An incomplete file is removed.
struct PartialFile {
    path: PathBuf,
    aside: PathBuf,
    file: BufWriter<File>,
}

impl PartialFile {
    fn create(path: &Path) -> Result<Self> {
        if path.symlink_metadata().is_ok() {
            bail!("{} exists already and is left alone: name another file", path.display());
        }
        let mut aside = path.as_os_str().to_owned();
        aside.push(format!(".{}-{}.part", std::process::id(), Timestamp::now().0));
        let aside = PathBuf::from(aside);
        let file = File::options().write(true).create_new(true).mode(fs::PRIVATE).open(&aside);
        let file = file.with_context(|| format!("cannot write {}", aside.display()))?;
        Ok(Self {
            path: path.to_owned(),
            aside,
            file: BufWriter::with_capacity(1 << 20, file),
        })
    }

    fn write(&mut self, piece: &[u8]) -> Result<()> {
        self.file
            .write_all(piece)
            .with_context(|| format!("cannot write {}", self.path.display()))
    }

    fn finish(mut self) -> Result<()> {
        let aside = self.aside.clone();
        let named = (|| {
            self.file.flush()?;
            self.file.get_ref().sync_all()?;
            // Prefer a hard link, which never overwrites a file. Fall back to a rename if the file system has no hard links.
            match std::fs::hard_link(&aside, &self.path) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => std::fs::rename(&aside, &self.path)?,
                linked => linked?,
            }
            let dir = self
                .path
                .parent()
                .filter(|dir| !dir.as_os_str().is_empty())
                .unwrap_or(Path::new("."));
            File::open(dir)?.sync_all()
        })();
        named.with_context(|| format!("cannot write {}", self.path.display()))
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.aside);
    }
}
