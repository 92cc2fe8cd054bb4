//! The steps that change a machine. They are either run, with a rollback if one fails, or printed as an equivalent shell script.
use std::fmt::Write;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use ursa_runtime::fs::{PUBLIC, create_dir, write_atomic};

use crate::tools::{self, ToolInvocation};

/// The delimiter of here-documents in generated shell scripts. No text that is put into a here-document contains this line.
const END: &str = "END_OF_INPUT";

/// A step failed, and the earlier ones were rolled back.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Tool(#[from] tools::Error),
    #[error("cannot change {}; are you root?", path.display())]
    File { path: PathBuf, source: std::io::Error },
}

/// One step of a plan that changes the machine.
#[derive(Clone, Debug)]
pub enum InstallStep {
    /// Run a program. `undo` rolls its effect back.
    Run {
        call: ToolInvocation,
        undo: Option<ToolInvocation>,
    },
    /// Run a program, and only warn if it fails: no later step depends on it.
    Try(ToolInvocation),
    /// Write a file.
    Write { path: PathBuf, text: String },
    /// Make a symbolic link.
    Link { path: PathBuf, target: String },
    /// Remove a file or link, if it is there.
    Remove(PathBuf),
}

/// How to roll a step back.
enum Undo {
    Run(ToolInvocation),
    Restore(PathBuf, Vec<u8>),
    Remove(PathBuf),
}

impl Undo {
    /// Undoes the step. Failures are ignored, because the caller reports the error that caused the rollback.
    fn run(self) {
        match self {
            Self::Run(call) => drop(call.run()),
            Self::Restore(path, bytes) => drop(write_atomic(&path, &bytes, PUBLIC)),
            Self::Remove(path) => drop(std::fs::remove_file(path)),
        }
    }
}

/// Runs the steps in order.
///
/// # Errors
/// A step failed. The earlier ones were rolled back.
pub fn run(steps: &[InstallStep]) -> Result<(), Error> {
    let mut done = Vec::new();
    for step in steps {
        match step.run() {
            Ok(undo) => done.extend(undo),
            Err(error) => {
                done.into_iter().rev().for_each(Undo::run);
                return Err(error);
            }
        }
    }
    Ok(())
}

impl InstallStep {
    fn run(&self) -> Result<Option<Undo>, Error> {
        let failed = |path: &Path| {
            let path = path.to_owned();
            |source| Error::File { path, source }
        };
        match self {
            Self::Run { call, undo } => {
                call.run()?;
                Ok(undo.clone().map(Undo::Run))
            }
            Self::Try(call) => {
                if let Err(error) = call.run() {
                    eprintln!("warning: {error}");
                }
                Ok(None)
            }
            Self::Write { path, text } => {
                let before = std::fs::read(path).ok();
                path.parent().map_or(Ok(()), |dir| create_dir(dir, 0o755)).map_err(failed(path))?;
                write_atomic(path, text.as_bytes(), PUBLIC).map_err(failed(path))?;
                Ok(Some(match before {
                    Some(bytes) => Undo::Restore(path.clone(), bytes),
                    None => Undo::Remove(path.clone()),
                }))
            }
            Self::Link { path, target } => {
                path.parent().map_or(Ok(()), |dir| create_dir(dir, 0o755)).map_err(failed(path))?;
                match symlink(target, path) {
                    Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(None),
                    made => made.map_err(failed(path)).map(|()| Some(Undo::Remove(path.clone()))),
                }
            }
            Self::Remove(path) => match std::fs::remove_file(path) {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
                removed => removed.map_err(failed(path)).map(|()| None),
            },
        }
    }
}

/// Renders the steps as a script for `sh`.
pub fn script(steps: &[InstallStep]) -> String {
    let mut text = "set -e\n".to_owned();
    for step in steps {
        // Writing to a String cannot fail.
        let _ = match step {
            InstallStep::Run { call, .. } => writeln!(text, "{}", typed(call, "")),
            InstallStep::Try(call) => writeln!(text, "{}", typed(call, " || true")),
            InstallStep::Write { path, text: content } => {
                let (dir, path) = (path.parent().unwrap_or(Path::new("/")), quoted(&path.to_string_lossy()));
                let dir = quoted(&dir.to_string_lossy());
                writeln!(text, "mkdir -p {dir}\ncat >{path} <<'{END}'\n{content}{END}")
            }
            InstallStep::Link { path, target } => {
                let (dir, path) = (path.parent().unwrap_or(Path::new("/")), quoted(&path.to_string_lossy()));
                let dir = quoted(&dir.to_string_lossy());
                writeln!(text, "mkdir -p {dir}\nln -sfn {} {path}", quoted(target))
            }
            InstallStep::Remove(path) => writeln!(text, "rm -f {}", quoted(&path.to_string_lossy())),
        };
    }
    text
}

/// Renders a call. `suffix` ends its first line, before any input.
fn typed(call: &ToolInvocation, suffix: &str) -> String {
    let words = std::iter::once(call.program.to_string_lossy().into_owned()).chain(call.arguments.iter().cloned());
    let line = words.map(|word| quoted(&word)).collect::<Vec<_>>().join(" ");
    if call.input.is_empty() {
        line + suffix
    } else {
        format!("{line} <<'{END}'{suffix}\n{}{END}", call.input)
    }
}

/// Quotes a word for the shell, if necessary.
fn quoted(word: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/._-:=@%+,".contains(&byte);
    if !word.is_empty() && word.bytes().all(is_plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}
