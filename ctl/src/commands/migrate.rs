//! `ursactl migrate`: reads the files of Kuma 2, and writes what `ursa_migrate` makes of them into a new folder. Its subcommands are
//! those of [`super::moving`].
use std::collections::BTreeSet;
use std::fs::{DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use clap::Args;
use ursa_ctl_client::error::{Error, Result};
use ursa_migrate::{ConversionStatus, ManifestFile, MigrationOptions};
use ursa_runtime::text;

use super::moving::MoveCommand;
use crate::documents::sources::{MAX_FILE, Sources};
use crate::output::OutputArgs;
use crate::terminal::{note, print, safe, warn};

mod kustomizations;

/// The folders of the output, each with its use.
const FOLDERS: [(&str, &str); 8] = [
    ("resources", "`ursactl apply -R -f` at the global control plane"),
    ("zones", "`ursactl apply -R -f` at each zone, with the folder of that zone"),
    ("kubernetes", "`kubectl apply -R -f`"),
    ("dataplanes", "the sidecars of machines"),
    ("templates", "the sidecars of machines, with `--dataplane-var`"),
    ("by-hand", "you: these documents are not converted, or only in part"),
    ("alternatives", "the other versions of resources that the input has several times"),
    ("other", "nothing: these are copies of other files"),
];

#[derive(Args, Clone, Debug)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct MigrateArgs {
    #[command(subcommand)]
    pub step: Option<MoveCommand>,
    /// Convert an export, a file or a folder with its subfolders, `-` for standard input; may be repeated
    #[arg(short = 'f', long = "file", alias = "filename", value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// The folder for the new files and the report; it must be new or empty
    #[arg(long, value_name = "FOLDER", required = true)]
    to: Option<PathBuf>,
    /// Turn Kubernetes objects of Kuma into resources for the global control plane; use it while Kuma runs in the cluster
    #[arg(long)]
    global: bool,
    /// The zone of Dataplanes that name none; with --global, the policies of the cluster apply only to this zone
    #[arg(long, value_name = "ZONE")]
    zone: Option<String>,
    /// The namespace of objects that name none
    #[arg(short, long, value_name = "NAMESPACE")]
    namespace: Option<String>,
    /// The namespace of Kuma's control plane, if it is neither kuma-system nor kong-mesh-system
    #[arg(long, value_name = "NAMESPACE")]
    kuma_namespace: Option<String>,
    #[command(flatten)]
    output: OutputArgs,
}

impl MigrateArgs {
    pub(crate) fn run(&self) -> Result<()> {
        match (&self.step, &self.to) {
            (Some(step), _) => step.run(),
            (None, Some(target)) => self.convert(target),
            (None, None) => Err(Error::usage("--to is missing")),
        }
    }

    fn convert(&self, target: &Path) -> Result<()> {
        let to = target.display();
        if target.exists() && !target.read_dir().is_ok_and(|mut entries| entries.next().is_none()) {
            return Err(Error::usage(format!(
                "{to} exists, and is not an empty folder: remove it, or choose another --to"
            )));
        }
        let options = MigrationOptions {
            global: self.global,
            kuma_namespace: self.kuma_namespace.clone(),
            namespace: self.namespace.clone(),
            zone: self.zone.clone(),
        };
        let migration = ursa_migrate::convert(&read(&self.files)?, &options);
        let report = &migration.report;
        for file in &migration.files {
            let path = target.join(&file.path);
            create(&path, &file.text).map_err(|error| Error::failed(format!("cannot write {}: {error}", path.display())))?;
        }
        note(&format!("{to}/report.txt lists every document."));
        for (folder, purpose) in FOLDERS.iter().filter(|(folder, _)| target.join(folder).exists()) {
            note(&format!("{to}/{folder} is for {purpose}."));
        }
        match self.output.is_data() {
            true => self.output.print(&serde_json::json!(report))?,
            false => print(&safe(&report.text(ConversionStatus::Changed)))?,
        }
        if !report.is_safe() {
            return Err(Error::failed(format!(
                "the result may allow more than Kuma did, so it is in {to}/unsafe: correct the unsafe documents, and convert again"
            )));
        }
        if migration.meshes.is_empty() {
            warn("the input has no readable resource of Kuma");
        }
        Ok(())
    }
}

/// Reads all files. Each gets its path below the folder that names it, and with several inputs the name of that folder too.
fn read(inputs: &[PathBuf]) -> Result<Vec<ManifestFile>> {
    let (mut files, mut names) = (Vec::new(), BTreeSet::new());
    let all = inputs
        .iter()
        .map(|input| Sources::read_with_hidden(input))
        .collect::<Result<Vec<_>>>()?;
    kustomizations::require_plain(inputs, &all)?;
    for ((number, input), mut sources) in (1..).zip(inputs).zip(all) {
        sources.folder_gaps()?.iter().for_each(|gap| warn(gap));
        if let Some(link) = sources.broken_links.pop() {
            return Err(Error::usage(link));
        }
        // A file that is no text, such as an image, has no resources.
        for file in sources.other_files.iter().filter(|file| file.is_file()) {
            sources
                .texts
                .push((file.display().to_string(), text::read(file, MAX_FILE).unwrap_or_default()));
        }
        if sources.texts.iter().all(|(_, text)| text.trim().is_empty()) {
            return Err(Error::usage(format!(
                "{} is empty: check the command that wrote it",
                input.display()
            )));
        }
        let mut name = input
            .file_name()
            .filter(|name| *name != "-")
            .map_or("input".into(), |name| name.to_string_lossy().into_owned());
        if !names.insert(name.clone()) {
            name = format!("{number}-{name}");
        }
        for (origin, text) in sources.texts {
            let path = match Path::new(&origin).strip_prefix(input).ok().filter(|_| input.is_dir()) {
                Some(below) if inputs.len() == 1 => below.display().to_string(),
                Some(below) => format!("{name}/{}", below.display()),
                None if is_yaml(&name) => name.clone(),
                None => format!("{name}.yaml"),
            };
            files.push(ManifestFile { path, text });
        }
    }
    Ok(files)
}

fn is_yaml(name: &str) -> bool {
    [".yaml", ".yml", ".json"].iter().any(|ending| name.ends_with(ending))
}

/// Writes a new file that only the user can read, because it may have the key of a CA.
fn create(path: &Path, text: &str) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path.parent().unwrap_or(path))?;
    OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?
        .write_all(text.as_bytes())
}
