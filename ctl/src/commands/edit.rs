//! `ursactl edit`: opens a resource in the user's editor and applies the result.
use std::io::Write;
use std::path::Path;
use std::process::Command;

use clap::Args;
use hyper::Method;
use serde_json::{Map, Value};
use ursa_ctl_client::error::{Error, FailureExitCode, Result};
use ursa_runtime::{document, text};

use super::apply::warnings;
use crate::access::MeshArgs;
use crate::difference;
use crate::kinds::Kinds;
use crate::output::WriteOutputArgs;
use crate::resource::{written, yaml};
use crate::terminal::{Paint, note, print_step, safe, warn};
use crate::wait::Wait;

const MAX_FILE: u64 = 8 * 1024 * 1024;
const HEAD: &str = "# Save and close to apply your changes. An empty or unchanged file changes nothing.\n";

#[derive(Args, Clone, Debug)]
pub struct EditArgs {
    /// What to edit: `meshtimeout a`
    #[arg(value_name = "TYPE NAME", required = true)]
    words: Vec<String>,
    #[command(flatten)]
    output: WriteOutputArgs,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    pub place: MeshArgs,
}

impl EditArgs {
    pub fn run(&self) -> Result<()> {
        let (mut client, mesh) = self.place.open()?;
        self.output.reserve_stdout();
        let (target, name) = Kinds::read(&mut client)?.one(&self.words, &mesh)?;
        let path = target.kind.item(&target.mesh, &name);
        let title = target.kind.title(&target.mesh, &name);
        let read = client.call(Method::GET, &path, None).map_err(|error| error.about(&title))?;
        // Keep the `kuma.io/` labels in the text to edit, because users can set some of them, such as the origin.
        let before = written(&read.body, Some(&read.body));
        let mut content = yaml(&before)?;
        let mut problem = String::new();
        let file = tempfile::Builder::new().prefix("ursactl-").suffix(".yaml").tempfile();
        let file = file.map_err(|error| Error::failed(format!("cannot make a file to edit: {error}")))?;
        loop {
            let told: String = problem.lines().map(|line| format!("# {}\n", safe(line))).collect();
            save(file.path(), &format!("{HEAD}{told}{content}"))?;
            open_editor(file.path())?;
            let edited =
                text::read(file.path(), MAX_FILE).map_err(|error| Error::failed(format!("cannot read what was edited: {error}")))?;
            let edited = edited.strip_prefix(HEAD).unwrap_or(&edited);
            let edited = edited.strip_prefix(told.as_str()).unwrap_or(edited).to_owned();
            if edited.trim().is_empty() || edited == content {
                // An unchanged file after an error means that the user gives up.
                return match problem.as_str() {
                    "" => {
                        note("Nothing was changed.");
                        self.output.print(&[read.body])
                    }
                    problem => Err(Error::failed(format!("{title} was not changed: {problem}"))),
                };
            }
            content = edited;
            let after = match document::from_yaml(&content) {
                Ok(value) => value,
                Err(reason) => {
                    problem = reason;
                    continue;
                }
            };
            if let Some(field) = ["type", "mesh", "name"].iter().find(|field| after[**field] != before[**field]) {
                problem = format!("`{field}` cannot be changed: that would be another resource");
                continue;
            }
            match client.replace(&path, &after, &read.tag) {
                Ok(answer) => {
                    warnings(&answer.body);
                    // Read the resource back, because the control plane normalizes values, and keeps some labels.
                    let stored = client.get(&path).map_err(|error| error.about(format!("{title} was written")))?;
                    report(&title, &before, &after, &written(&stored, Some(&stored)))?;
                    self.output.print(&[stored])?;
                    return self.wait.after(&mut client, &answer);
                }
                Err(error) if error.exit() == FailureExitCode::Failed => {
                    same_as(&before, client.find(&path)?.as_ref(), &title)?;
                    problem = error.to_string();
                }
                Err(error) => return Err(error.about(title)),
            }
        }
    }
}

/// Prints what an edit has changed, and warns of each removed label that the control plane has kept.
fn report(title: &str, before: &Value, edited: &Value, stored: &Value) -> Result<()> {
    let shown = difference::lines(Some(before), Some(stored), Paint::stdout())?;
    let outcome = if shown.is_empty() { "unchanged" } else { "changed" };
    print_step(&format!("{} {outcome}\n{shown}", safe(title)))?;
    for key in before["labels"].as_object().into_iter().flat_map(Map::keys) {
        if edited["labels"].get(key).is_none() && stored["labels"].get(key).is_some() {
            warn(&format!(
                "the control plane keeps the label {key}: to change its effect, give it another value"
            ));
        }
    }
    Ok(())
}

/// Fails if someone else has changed the resource in the meantime.
fn same_as(before: &Value, now: Option<&Value>, title: &str) -> Result<()> {
    if now.map(|now| written(now, Some(now))).as_ref() == Some(before) {
        return Ok(());
    }
    Err(Error::failed(format!(
        "{title} was changed by somebody else meanwhile: edit it again"
    )))
}

fn save(path: &Path, text: &str) -> Result<()> {
    let written = std::fs::File::create(path).and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(|error| Error::failed(format!("cannot write {}: {error}", path.display())))
}

/// Runs the editor through a shell, as git does, because the editor's command may have arguments, such as `code --wait`.
fn open_editor(path: &Path) -> Result<()> {
    let named = ["URSACTL_EDITOR", "VISUAL", "EDITOR"]
        .into_iter()
        .filter_map(std::env::var_os)
        .find(|editor| !editor.is_empty());
    let editor = named.unwrap_or_else(|| "vi".into());
    let mut script = editor.clone();
    script.push(" \"$1\"");
    let ended = Command::new("sh").arg("-c").arg(script).arg("ursactl").arg(path).status();
    match ended {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(Error::failed(format!(
            "the editor {} ended with {status}; nothing was changed",
            editor.display()
        ))),
        Err(error) => Err(Error::failed(format!("cannot start an editor: {error}"))),
    }
}
