//! Runs the commands of the manual against the demo, as a user types them.
//!
//! The `sh` blocks of a page run from top to bottom in one shell, which exits at the first command that fails. The changes that a page
//! makes are rolled back before the next page runs. `ursactl apply --dry-run` must accept each resource in a `yaml` block.
//!
//! A line of the form `COMMAND # expect: TEXT` runs in a subshell, and fails unless the command prints the text. If a `curl` command
//! depends on an earlier write, that write must use `--wait`. But `--wait` does not cover what zones tell each other after a change,
//! such as the root of a new CA. Therefore a `curl` is retried until it prints the text. Other commands are not retried.
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::process::Command;
use ursa_harness::mesh::topology::{DemoTopology, port};
use ursa_harness::mesh::{DemoMesh, DemoOptions, conduct, final_checks};

use crate::greet;

/// Manual pages whose `sh` blocks are not run here, because they need several machines or a Kubernetes cluster. The separate test
/// environments (test beds) run those blocks.
const TEST_BED_PAGES: &[&str] = &[
    "clusters",
    "migrate-a-cluster",
    "machines",
    "install-global",
    "install-vm-zone",
    "install-kubernetes",
    "run-pods-without-net-admin",
    "expose-services-in-kubernetes",
    "scale-to-zero",
    "automate-a-canary",
];
/// Time limit for the commands of a page.
const LONGEST: Duration = Duration::from_secs(120);
/// Makes the shell exit at the first failure and print the failed command.
const STRICT: &str = "set -e; trap 'echo \"failed: $BASH_COMMAND\"' ERR";
/// Separates a command from the text that it must print.
const EXPECT: &str = " # expect: ";
/// Maximum number of tries of a `curl` line with [`EXPECT`], 0.1 s apart.
const CURL_TRIES: u32 = 50;
/// Source of the shell function `expect COMMAND TEXT TRIES`. Each line of the manual that contains [`EXPECT`] becomes a call of this
/// function.
const EXPECT_FUNCTION: &str = r#"expect() {
  local output try
  for ((try = 1; ; try++)); do
    output=$(eval "$1" 2>&1) || { printf '%s\n' "$output" "failed: $1"; exit 1; }
    printf '%s\n' "$output"
    [[ $output == *"$2"* ]] && return
    ((try < $3)) || { echo "failed: $1 did not print $2"; exit 1; }
    sleep 0.1
  done
}"#;
/// The command by which pages ask whether the demo's first call works.
const WHY: &str = "ursactl why frontend backend";
/// The command by which the manual loads the demo's environment.
const ENV: &str = "source target/demo/env";

/// Starts the demo in interactive mode, and runs the commands of all manual pages in `folder`. Returns whether all commands succeed.
///
/// # Errors
/// If the demo cannot start, or the report cannot be written.
pub async fn run(folder: &Path, options: &DemoOptions) -> anyhow::Result<bool> {
    let demo = DemoMesh::prepare("manual", DemoTopology::with_globals(options.nodes), options)?;
    conduct(demo, options, async |demo| act(demo, folder, options).await).await
}

async fn act(demo: &mut DemoMesh, folder: &Path, options: &DemoOptions) -> anyhow::Result<()> {
    let _shop = greet::start(demo, options, greet::DemoVariant::Mesh).await?;
    let folder = folder.canonicalize()?;
    let terminal = Terminal {
        here: folder.parent().context("the manual's folder has no parent")?.to_owned(),
        env: greet::env_file(options)?,
        out: options.out.canonicalize()?,
        patience: LONGEST * options.slack,
    };
    let pages = pages_in(&folder)?;
    anyhow::ensure!(!pages.is_empty(), "{} has no Markdown files", folder.display());
    for path in &pages {
        let name = path.file_stem().unwrap_or_default().to_string_lossy();
        let page = Page::read(&fs::read_to_string(path)?);
        let commands = if TEST_BED_PAGES.contains(&&*name) {
            ""
        } else {
            page.commands.as_str()
        };
        if commands.is_empty() && page.resources.is_empty() {
            continue;
        }
        demo.report.step(&path.strip_prefix(&folder)?.to_string_lossy());
        if commands.contains(WHY) {
            // `why` reports the calls of the last ten seconds, which an earlier page may have made fail.
            let problem = terminal.types("recovery", &format!("until {WHY}; do sleep 0.2; done")).await?;
            anyhow::ensure!(
                problem.is_none(),
                "the mesh is not well before {name}.md: {}",
                problem.unwrap_or_default()
            );
        }
        if !commands.is_empty() {
            let before = demo.global()?.get_json("/cluster").await?["revision"].to_string();
            let problem = terminal.types(&name, commands).await?;
            demo.report
                .check("its commands work", problem.is_none(), problem.unwrap_or_default());
            let undo = format!("ursactl rollback {before} --yes --wait");
            let problem = terminal.types("rollback", &undo).await?;
            anyhow::ensure!(
                problem.is_none(),
                "cannot undo what {name}.md has changed: {}",
                problem.unwrap_or_default()
            );
            greet::answers(demo).await?;
            // Wait for the list of proxies to settle: a proxy that a page has started and stopped stays listed for a minute.
            final_checks::global_knows_the_proxies(demo, LONGEST).await?;
        }
        let mut refused = Vec::new();
        for (number, resource) in page.resources.iter().enumerate() {
            let file = terminal.out.join(format!("{name}-{number}.yaml"));
            fs::write(&file, resource)?;
            let check = format!("ursactl apply --dry-run {} -f '{}'", zone_of(demo, resource), file.display());
            refused.extend(terminal.types("dry-run", &check).await?);
        }
        if !page.resources.is_empty() {
            let detail = format!("{} of {} refused. {}", refused.len(), page.resources.len(), refused.join("; "));
            demo.report.check("its resources are accepted", refused.is_empty(), detail);
        }
    }
    Ok(())
}

/// Lists the Markdown files in a folder and its subfolders, sorted by path.
fn pages_in(folder: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut pages = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            pages.extend(pages_in(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "md") {
            pages.push(path);
        }
    }
    pages.sort();
    Ok(pages)
}

/// Returns the `ursactl` options that select a zone control plane if `resource` is a Dataplane, which only a zone accepts. Returns an empty
/// string for other resources.
fn zone_of(demo: &DemoMesh, resource: &str) -> String {
    let Some(zone) = demo.topology.zones.first().filter(|_| resource.starts_with("type: Dataplane\n")) else {
        return String::new();
    };
    let name = zone.control_plane();
    format!(
        "--address {}:{} --ca-file '{}' --token-file '{}'",
        zone.ip,
        port::API,
        demo.places.ca_file(&name).display(),
        demo.places.admin_token_file(&name).display()
    )
}

/// The tested parts of a page.
#[derive(Debug, Default)]
struct Page {
    /// All `sh` blocks.
    commands: String,
    /// The `yaml` blocks that begin with a resource.
    resources: Vec<String>,
}

impl Page {
    fn read(text: &str) -> Self {
        let mut page = Self::default();
        let mut lines = text.lines();
        while let Some(line) = lines.next() {
            let Some(language) = line.trim_start().strip_prefix("```") else {
                continue;
            };
            let block: Vec<&str> = lines.by_ref().take_while(|line| line.trim_start() != "```").collect();
            match language {
                "sh" => page.commands += &script(&block),
                "yaml" if block.first().is_some_and(|line| line.starts_with("type: ")) => page.resources.push(block.join("\n") + "\n"),
                _ => {}
            }
        }
        page
    }
}

/// Converts an `sh` block to the script that the shell runs.
fn script(block: &[&str]) -> String {
    let quoted = |text: &str| format!("'{}'", text.trim().replace('\'', r"'\''"));
    let mut script = String::new();
    let mut write_without_wait = None;
    for line in block {
        if line.starts_with("ursactl apply ") || line.starts_with("ursactl delete ") {
            write_without_wait = Some(line).filter(|line| !line.contains(" --wait") && !line.contains(" --rollout"));
        }
        script += &match (line.split_once(EXPECT), line.starts_with("curl "), write_without_wait) {
            (None, ..) => format!("{line}\n"),
            (Some(_), true, Some(write)) => format!("echo failed: {} needs --wait; exit 1\n", quoted(write)),
            (Some((command, text)), is_curl, _) => {
                let tries = if is_curl { CURL_TRIES } else { 1 };
                format!("expect {} {} {tries}\n", quoted(command), quoted(text))
            }
        };
    }
    script
}

/// Runs shell commands with the demo's environment.
struct Terminal {
    /// The working directory of the commands.
    here: PathBuf,
    env: PathBuf,
    /// Folder for the commands' output.
    out: PathBuf,
    patience: Duration,
}

impl Terminal {
    /// Runs the commands. If one fails, returns the last lines of their output.
    async fn types(&self, name: &str, commands: &str) -> anyhow::Result<Option<String>> {
        let source = format!("source '{}'", self.env.display());
        let script = format!("{STRICT}\n{EXPECT_FUNCTION}\n{source}\n{}", commands.replace(ENV, &source));
        let path = self.out.join(format!("{name}.txt"));
        let printed = File::create(&path)?;
        let mut shell = Command::new("bash")
            .args(["-c", &script])
            .current_dir(&self.here)
            .stdin(Stdio::null())
            .stdout(printed.try_clone()?)
            .stderr(printed)
            .process_group(0)
            .kill_on_drop(true)
            .spawn()?;
        let id = shell.id().context("the shell exited immediately")?;
        let ended = tokio::time::timeout(self.patience, shell.wait()).await;
        // Kill the shell's background jobs too.
        let _gone = killpg(Pid::from_raw(id.cast_signed()), Signal::SIGKILL);
        let why = match ended.ok().transpose()? {
            Some(status) if status.success() => return Ok(None),
            Some(_) => "",
            None => "the commands timed out. ",
        };
        let printed = fs::read_to_string(&path)?;
        let last: Vec<&str> = printed.lines().rev().take(4).collect();
        let last: Vec<&str> = last.into_iter().rev().collect();
        Ok(Some(format!("{why}{} ({})", last.join(" | "), path.display())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_page_is_parsed_into_commands_and_resources() {
        let page =
            Page::read("# A\n```sh\none\n```\ntext\n```bash\nnever\n```\n```yaml\ntype: Mesh\n```\n```yaml\na: 1\n```\n```sh\ntwo\n```\n");
        assert_eq!(page.commands, "one\ntwo\n");
        assert_eq!(page.resources, ["type: Mesh\n"]);
    }

    #[tokio::test]
    async fn command_must_print_what_the_page_expects() {
        let dir = tempfile::tempdir().unwrap();
        let terminal = Terminal {
            here: dir.path().to_owned(),
            env: "/dev/null".into(),
            out: dir.path().to_owned(),
            patience: LONGEST,
        };
        for (line, problem) in [
            (r#"echo "it's" 'west'   # expect: it's west"#, None),
            ("echo refused >&2 # expect: refused", None),
            ("echo west # expect: east", Some("echo west did not print east")),
            ("echo west # expect: w*", Some("did not print w*")),
            (
                "ursactl() { :; }\nursactl apply -f a\ncurl a # expect: b",
                Some("-f a needs --wait"),
            ),
            ("curl() { echo -n x >> calls; cat calls; }\ncurl a # expect: xxx", None),
            ("echo -n x >> writes; cat writes # expect: xx", Some("did not print xx")),
            ("echo west; false # expect: west", Some("failed: echo west; false")),
        ] {
            let page = Page::read(&format!("```sh\n{line}\ntrue\n```\n"));
            let found = terminal.types("page", &page.commands).await.unwrap();
            assert_eq!(found.is_some(), problem.is_some(), "{line}: {found:?}");
            assert!(found.unwrap_or_default().contains(problem.unwrap_or_default()), "{line}");
        }
    }
}
