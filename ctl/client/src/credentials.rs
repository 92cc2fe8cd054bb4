//! Lets the credential plugin of a context of kubectl talk to the user.
//!
//! Each run of kubectl or Helm starts the plugin again, which prompts on standard error and usually caches its result. With
//! `interactiveMode: Always`, each run fails unless its standard input is a terminal, even if the plugin would not prompt.
//! Source: `isInteractive` in k8s.io/client-go, `plugin/pkg/client/auth/exec/exec.go`.
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::error::{Error, FailureExitCode, Result};
use crate::program;

const TERMINAL: &str = "/dev/tty";
const NO_INPUT: &str = "/dev/null";
/// Without a terminal, a login that takes longer is reported.
const SLOW: Duration = Duration::from_secs(10);

/// The contexts to which this process has logged in.
static LOGGED_IN: Mutex<BTreeMap<String, CredentialPluginInteraction>> = Mutex::new(BTreeMap::new());

/// The needs of a context's credential plugin after the login.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CredentialPluginInteraction {
    /// The context has no plugin.
    None,
    /// The plugin may prompt again when its credentials expire.
    MayPrompt,
    /// Each run needs the terminal as its standard input.
    NeedsTerminal,
}

/// Runs the credential plugin of a context with the user's terminal, if it has one and this process has not done so yet.
pub fn log_in(context: &str) -> Result<CredentialPluginInteraction> {
    let mut logged_in = LOGGED_IN.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(plugin) = logged_in.get(context) {
        return Ok(*plugin);
    }
    let flag = format!("--context={context}");
    let mode = "--output=jsonpath={.users[*].user.exec.interactiveMode}";
    // The caller's own command reports a missing kubectl or context. kubectl fills in the mode of each plugin.
    let Ok(Ok(mode)) = program::run("kubectl", &[&flag, "config", "view", "--minify", mode], "") else {
        return Ok(CredentialPluginInteraction::None);
    };
    let plugin = match mode.trim() {
        "" => CredentialPluginInteraction::None,
        "Always" => CredentialPluginInteraction::NeedsTerminal,
        _ => CredentialPluginInteraction::MayPrompt,
    };
    if plugin != CredentialPluginInteraction::None {
        let failed = |why| {
            Error::new(
                FailureExitCode::Unreachable,
                format!("kubectl cannot log in to its context {context}: {why}"),
            )
        };
        run_plugin(context, &flag, plugin).map_err(failed)?;
    }
    logged_in.insert(context.to_owned(), plugin);
    Ok(plugin)
}

/// Makes one request, during which the plugin has standard error and the terminal.
fn run_plugin(context: &str, flag: &str, plugin: CredentialPluginInteraction) -> std::result::Result<(), String> {
    // Standard input may be a pipe with resources.
    let terminal = io::stderr().is_terminal().then(|| File::open(TERMINAL).ok()).flatten();
    let has_terminal = terminal.is_some();
    if plugin == CredentialPluginInteraction::NeedsTerminal && !has_terminal {
        return Err("its credential plugin has `interactiveMode: Always`, and there is no terminal".to_owned());
    }
    let mut kubectl = Command::new("kubectl");
    // The timeout includes the time that the user needs.
    kubectl.args([flag, "version", "--request-timeout=15m"]);
    kubectl.stdin(terminal.map_or_else(Stdio::null, Stdio::from)).stdout(Stdio::null());
    let (running, ended) = mpsc::sync_channel::<()>(0);
    let status = std::thread::scope(|scope| {
        scope.spawn(move || {
            if !has_terminal && ended.recv_timeout(SLOW) == Err(RecvTimeoutError::Timeout) {
                let _ = writeln!(io::stderr(), "waiting for the credential plugin of {context}, or for its cluster");
            }
        });
        let status = kubectl.status();
        drop(running);
        status
    });
    match status.map_err(|error| error.to_string())?.success() {
        true => Ok(()),
        false => Err("its message is above".to_owned()),
    }
}

impl CredentialPluginInteraction {
    /// Like [`program::run`], for kubectl or Helm with this plugin. An argument that ends in `=-` names the input.
    pub fn run(self, program: &str, arguments: &[&str], input: &str) -> io::Result<std::result::Result<String, String>> {
        if self != Self::NeedsTerminal {
            return program::run_command(Command::new(program).args(arguments), input, &mut self.prompts());
        }
        // The input moves to another descriptor, so that no Secret is written to a file.
        let moved = |argument: &&str| match argument.strip_suffix("=-") {
            Some(flag) => format!("{flag}=/dev/fd/3"),
            None => (*argument).to_owned(),
        };
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", &format!(r#"exec "$@" 3<&0 <{TERMINAL}"#), "sh", program]);
        program::run_command(shell.args(arguments.iter().map(moved)), input, &mut self.prompts())
    }

    /// Returns the path of the standard input for a command that reads nothing itself.
    pub(crate) fn input(self) -> &'static str {
        if self == Self::NeedsTerminal { TERMINAL } else { NO_INPUT }
    }

    /// Returns the stream that shows the plugin's later prompts.
    pub(crate) fn prompts(self) -> Box<dyn Write + Send> {
        match self {
            Self::None => Box::new(io::sink()),
            _ => Box::new(io::stderr()),
        }
    }
}
