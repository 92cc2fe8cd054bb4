//! Runs external programs such as `nft` and `ip`. When a program fails, the error tells the user how to fix the problem.
use std::collections::BTreeSet;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use serde_json::Value;

use crate::copy::COPY;
use crate::ruleset::{MODULES, TABLE};

/// Folders to search if a program is not on PATH. The PATH of an ordinary user or of a bare `env` lacks them.
const SYSTEM_FOLDERS: [&str; 2] = ["/usr/sbin", "/sbin"];

/// Why an external program failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{program} was not found: install it (Debian, Ubuntu: apt-get install {package}; Fedora, RHEL: dnf install {fedora})")]
    Missing {
        program: String,
        package: &'static str,
        fedora: &'static str,
    },
    #[error("cannot run {program}")]
    Run { program: String, source: std::io::Error },
    #[error("this needs the right to change the network: run it as root (sudo), or give the container the capability NET_ADMIN")]
    NotAllowed,
    #[error("the loopback interface is down, and virtual IPs need it: run `ip link set lo up`")]
    LoopbackDown,
    #[error(
        "the kernel refuses the rules: it lacks a module. Load them with `modprobe -a {MODULES}`, for a container on its host; or the kernel was \
         built without them, then install the distribution's full one. nft said: {stderr}"
    )]
    Kernel { stderr: String },
    #[error("nft {version} does not understand the rules: nftables 0.9.8 or newer is needed. It said: {stderr}")]
    TooOld { version: String, stderr: String },
    #[error("{command} failed: {stderr}")]
    Failed { command: String, stderr: String },
    #[error("nft gave an answer that is not understood; nftables 0.9.8 or newer with JSON is needed")]
    Answer,
}

/// The programs that change the network.
#[derive(Clone, Debug)]
pub struct NetworkTools {
    /// The `nft` program of nftables.
    pub nft: PathBuf,
    /// The `ip` program of iproute2.
    pub ip: PathBuf,
}

impl Default for NetworkTools {
    fn default() -> Self {
        Self {
            nft: "nft".into(),
            ip: "ip".into(),
        }
    }
}

/// One call of a program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ToolInvocation {
    /// The program.
    pub program: PathBuf,
    /// Its arguments.
    pub arguments: Vec<String>,
    /// Text for its standard input.
    pub input: String,
}

impl ToolInvocation {
    /// A call without input.
    pub fn new(program: impl Into<PathBuf>, arguments: &[&str]) -> Self {
        Self {
            program: program.into(),
            arguments: arguments.iter().map(|&argument| argument.to_owned()).collect(),
            input: String::new(),
        }
    }

    /// Returns the command line, for messages.
    pub fn shown(&self) -> String {
        format!("{} {}", self.program.display(), self.arguments.join(" "))
    }

    /// Runs the program and returns its standard output.
    ///
    /// # Errors
    /// The program is missing, or failed.
    pub fn run(&self) -> Result<String, Error> {
        let output = self.output()?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        let stderr = if stderr.is_empty() { output.status.to_string() } else { stderr };
        if stderr.contains("Operation not permitted") || stderr.contains("you must be root") {
            return Err(Error::NotAllowed);
        }
        if ["Network is down", "nexthop is not up"].iter().any(|text| stderr.contains(text)) {
            return Err(Error::LoopbackDown);
        }
        Err(Error::Failed {
            command: self.shown(),
            stderr,
        })
    }

    fn output(&self) -> Result<Output, Error> {
        let program = || self.program.display().to_string();
        match self.spawn(&self.program) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let is_name = self.program.components().count() == 1;
                let mut elsewhere = SYSTEM_FOLDERS.iter().map(|folder| Path::new(folder).join(&self.program));
                let found = elsewhere.find(|path| is_name && path.is_file());
                let (package, fedora) = match self.program.file_name() {
                    Some(name) if name == "ip" || name == "ss" => ("iproute2", "iproute"),
                    _ => ("nftables", "nftables"),
                };
                let missing = Error::Missing {
                    program: program(),
                    package,
                    fedora,
                };
                let found = found.ok_or(missing)?;
                self.spawn(&found)
            }
            done => done,
        }
        .map_err(|source| Error::Run {
            program: program(),
            source,
        })
    }

    fn spawn(&self, program: &Path) -> std::io::Result<Output> {
        let mut child = Command::new(program)
            .args(&self.arguments)
            // Use the C locale, because error messages are matched against English text.
            .env("LC_ALL", "C")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        if let Some(mut input) = child.stdin.take() {
            match input.write_all(self.input.as_bytes()) {
                // The program ended before it had read all input. Its standard error says why.
                Err(error) if error.kind() == ErrorKind::BrokenPipe => {}
                written => written?,
            }
        }
        child.wait_with_output()
    }
}

impl NetworkTools {
    /// Returns the `nft` call that loads `ruleset` in one transaction.
    pub fn load(&self, ruleset: &str) -> ToolInvocation {
        ToolInvocation {
            input: ruleset.to_owned(),
            ..ToolInvocation::new(&self.nft, &["-f", "-"])
        }
    }

    /// Runs `nft` to load `ruleset` in one transaction.
    ///
    /// # Errors
    /// nft is missing or too old, the kernel lacks a module, or this process lacks permission. Nothing was changed.
    pub fn apply(&self, ruleset: &str) -> Result<(), Error> {
        self.load(ruleset).run().map(drop).map_err(|error| self.explain(error))
    }

    /// Returns this machine's addresses if the kernel refuses rules with `fib`, and else `None`.
    pub(crate) fn addresses_without_fib(&self) -> Option<Vec<std::net::IpAddr>> {
        let check = ToolInvocation {
            input: "table inet ursa_check {\nchain check {\nfib daddr type local\n}\n}\n".to_owned(),
            ..ToolInvocation::new(&self.nft, &["--check", "-f", "-"])
        };
        matches!(check.run(), Err(Error::Failed { .. })).then(|| {
            // The rules learn an address that is missing here.
            let listed = ToolInvocation::new(&self.ip, &["-o", "addr", "show"]).run().unwrap_or_default();
            listed
                .lines()
                .filter_map(|line| line.split_whitespace().nth(3)?.split('/').next()?.parse().ok())
                .collect()
        })
    }

    /// Converts a failure of nft to a more specific error.
    pub(crate) fn explain(&self, error: Error) -> Error {
        let Error::Failed { command, stderr } = error else { return error };
        // Quote only the first line, because nft repeats the error for each rule.
        let first = stderr.lines().next().unwrap_or_default().to_owned();
        let is = |texts: &[&str]| texts.iter().any(|text| stderr.contains(text));
        if is(&["syntax error", "unexpected", "unknown datatype", "Could not parse"]) {
            let version = ToolInvocation::new(&self.nft, &["--version"]).run().unwrap_or_default();
            let version = version.split_whitespace().nth(1).unwrap_or("of unknown version").to_owned();
            return Error::TooOld { version, stderr: first };
        }
        if is(&[
            "Could not process rule",
            "cache initialization failed",
            "Unable to initialize Netlink",
        ]) && is(&["No such file or directory", "not supported", "Invalid argument"])
        {
            return Error::Kernel { stderr: first };
        }
        Error::Failed { command, stderr }
    }

    /// Runs `nft -j list ...` and returns its objects, or `None` if there is no such table.
    ///
    /// # Errors
    /// nft fails, or its output cannot be parsed.
    pub(crate) fn list(&self, what: &[&str]) -> Result<Option<Vec<Value>>, Error> {
        let listed = ToolInvocation::new(&self.nft, &[&["-j", "list"], what].concat()).run();
        let text = match listed {
            Err(Error::Failed { stderr, .. }) if stderr.contains("No such file or directory") => return Ok(None),
            listed => listed?,
        };
        let mut answer: Value = serde_json::from_str(&text).map_err(|_| Error::Answer)?;
        match answer.get_mut("nftables").map(Value::take) {
            Some(Value::Array(objects)) => Ok(Some(objects)),
            _ => Err(Error::Answer),
        }
    }

    /// Lists the tables of other programs, and skips those that cannot be read. It avoids `nft -j list ruleset`, because nft 1.0.6 corrupts
    /// its memory when it prints a table with one flag, such as [`COPY`] (`table_flags_json` in its `src/json.c`).
    pub(crate) fn ruleset(&self) -> Vec<Value> {
        let list = |what: &[&str]| self.list(what).ok().flatten().unwrap_or_default();
        let chains = list(&["chains"]);
        let tables = chains
            .iter()
            .filter_map(|one| one.pointer("/chain/family")?.as_str().zip(one.pointer("/chain/table")?.as_str()));
        let others = BTreeSet::from_iter(tables.filter(|table| !matches!(*table, ("inet", TABLE | COPY))));
        others
            .into_iter()
            .flat_map(|(family, name)| list(&["table", family, name]))
            .collect()
    }

    /// Lists Ursa's table. Returns `None` if it is missing.
    ///
    /// # Errors
    /// nft fails, or its output cannot be parsed.
    pub(crate) fn table(&self) -> Result<Option<Vec<Value>>, Error> {
        self.list(&["table", "inet", TABLE])
    }
}
