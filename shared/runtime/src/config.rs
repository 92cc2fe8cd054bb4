//! Configuration, read once at start: defaults < YAML file < environment `URSA_…` < flags.
//!
//! Loading returns the program's configuration struct, or a list of all problems, each with the place that the value came from. No other
//! code reads the environment. Unknown keys are errors (the structs use `deny_unknown_fields`), and secrets are printed as `***`.
//! A variable that resembles no setting, an empty file, a key without a value and an ambiguous time cause only warnings.
use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};

mod doubts;
mod source;
#[cfg(test)]
mod tests;
mod value;

pub use doubts::parse_duration;
use source::{Layer, Source};

/// Prefix of the environment variables that hold configuration. `__` separates nested keys, as in `URSA_RAFT__HEARTBEAT_INTERVAL=150ms`.
pub const ENV_PREFIX: &str = "URSA_";
/// Maximum size of a configuration file. A real one has a few kilobytes.
const MAX_FILE_BYTES: u64 = 1024 * 1024;
/// Maximum number of problems that are reported at once.
const MAX_PROBLEMS: usize = 32;

/// Why the configuration could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file was named but cannot be read.
    #[error("cannot read config file {}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    /// The file is too large to be a configuration.
    #[error("config file {} is larger than {MAX_FILE_BYTES} bytes", path.display())]
    TooLarge { path: PathBuf },
    /// Keys or values are invalid. There is one text per problem, which names the key and its source.
    #[error("invalid configuration: {}", problems.join("; "))]
    Invalid { problems: Vec<String> },
}

/// Builds `C` from its defaults, `file`, the environment and `overrides` (flags; `None` fields do not override).
/// `C` and its nested structs should be `#[serde(default, deny_unknown_fields)]`. A [`RedactedValue`] may come from the file or the environment. It may not
/// come from flags, because every user of the machine can list those.
///
/// # Errors
/// The file is missing or unreadable, a key is unknown, or a value is invalid.
pub fn load<C>(file: Option<&Path>, overrides: impl Serialize) -> Result<C, Error>
where
    C: Serialize + DeserializeOwned + Default,
{
    let mut problems = Vec::new();
    let variables = source::of_process(&mut problems);
    with_warnings(|warnings| load_from(file, variables, &overrides, problems, warnings))
}

/// Like [`load`], but reads the given variables (name, value) instead of the process's environment.
///
/// # Errors
/// Fails as [`load`] does.
pub fn load_with_env<C>(file: Option<&Path>, env: impl IntoIterator<Item = (String, String)>, overrides: impl Serialize) -> Result<C, Error>
where
    C: Serialize + DeserializeOwned + Default,
{
    with_warnings(|warnings| load_from(file, env.into_iter().collect(), &overrides, Vec::new(), warnings))
}

/// Prints the warnings of `load` to standard error, because the log is not set up yet.
fn with_warnings<T>(load: impl FnOnce(&mut Vec<String>) -> T) -> T {
    let mut warnings = Vec::new();
    let loaded = load(&mut warnings);
    for warning in warnings.iter().take(MAX_PROBLEMS) {
        eprintln!("warning: {warning}");
    }
    loaded
}

fn load_from<C>(
    file: Option<&Path>,
    variables: Vec<(String, String)>,
    overrides: &impl Serialize,
    mut problems: Vec<String>,
    warnings: &mut Vec<String>,
) -> Result<C, Error>
where
    C: Serialize + DeserializeOwned + Default,
{
    let mut layers = Vec::with_capacity(4);
    let mut add = |layer: Result<Layer, String>, problems: &mut Vec<String>| match layer {
        Ok(layer) => layers.push(layer),
        Err(problem) => problems.push(problem),
    };
    add(Layer::of(Source::Defaults, &C::default()), &mut problems);
    let name = file.map(|path| path.display().to_string()).unwrap_or_default();
    let mut empty_keys = Vec::new();
    if let Some(path) = file {
        match source::parse_yaml(&read(path)?) {
            Ok(Some(values)) => {
                empty_keys = doubts::empty_keys(&values);
                add(Ok(Layer::new(Source::File(name.clone()), values)), &mut problems);
            }
            Ok(None) => warnings.push(format!(
                "file {name} is empty, so the defaults apply; write `{{}}` into it if you mean that"
            )),
            Err(problem) => problems.push(format!("file {name}: {problem}")),
        }
    }
    let environment = source::environment(variables, &mut problems);
    add(Ok(environment), &mut problems);
    add(Layer::of(Source::Flags, overrides), &mut problems);
    if let Some((defaults, others)) = layers.split_first() {
        let given = merge(others);
        warnings.extend(doubts::of_empty_keys(&name, &empty_keys, &given));
        warnings.extend(doubts::of_times(&merge(std::slice::from_ref(defaults)), &given));
    }
    match extract(&mut layers, &mut problems, warnings) {
        Some(config) if problems.is_empty() => Ok(config),
        _ => Err(Error::Invalid { problems }),
    }
}

fn merge(layers: &[Layer]) -> Map<String, Value> {
    let mut merged = Map::new();
    layers.iter().for_each(|layer| layer.cover(&mut merged));
    merged
}

/// Reads `C` out of the merged layers. serde stops at the first problem, so each invalid value is noted and removed, and the rest is read
/// again.
fn extract<C: DeserializeOwned>(layers: &mut [Layer], problems: &mut Vec<String>, warnings: &mut Vec<String>) -> Option<C> {
    let mut removed = Vec::new();
    while problems.len() < MAX_PROBLEMS {
        let problem = match value::read(Value::Object(merge(layers))) {
            Ok(config) => return Some(config),
            Err(problem) => problem,
        };
        // Install scripts and images set variables such as `URSA_VERSION`.
        let is_foreign = problem
            .unrelated_key()
            .is_some_and(|key| layers.iter().any(|layer| layer.has_plain_variable(key)));
        // Remove the invalid value from the highest-precedence layer that has the key, because the value came from there. Skip the first
        // layer (the defaults), which the next attempt needs.
        let source = layers.iter_mut().skip(1).rev().find_map(|layer| layer.remove(&problem.path));
        match source.as_deref() {
            Some(variable) if is_foreign => warnings.push(format!("{variable} is no setting of this program, and has no effect")),
            // The key is missing only because its invalid value was removed.
            None if removed.contains(&problem.path) => {}
            source => problems.push(problem.sentence(source)),
        }
        source?;
        removed.push(problem.path);
    }
    None
}

/// Parses the JSON body of a request, with the same rules and error messages as a configuration.
///
/// # Errors
/// A message that says what is wrong with the body.
pub fn from_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    let text = crate::text::decode(bytes).map_err(|error| error.to_string())?;
    value::read(crate::document::from_json(&text)?).map_err(|problem| problem.to_string())
}

fn read(path: &Path) -> Result<String, Error> {
    crate::text::read(path, MAX_FILE_BYTES).map_err(|source| {
        let path = path.to_owned();
        match source.kind() {
            ErrorKind::FileTooLarge => Error::TooLarge { path },
            _ => Error::Read { path, source },
        }
    })
}

/// Collects everything that is wrong with a config, so that the operator reads it all at once.
#[derive(Debug, Default)]
pub struct ConfigProblems(Vec<String>);

impl ConfigProblems {
    /// Creates an empty list.
    pub fn new() -> Self {
        Self::default()
    }

    /// Records `problem` if `ok` is false.
    pub fn check(&mut self, ok: bool, problem: impl FnOnce() -> String) {
        if !ok {
            self.0.push(problem());
        }
    }

    /// Returns `Ok` if no problem was recorded.
    ///
    /// # Errors
    /// [`Error::Invalid`] with all recorded problems.
    pub fn into_result(self) -> Result<(), Error> {
        if self.0.is_empty() {
            Ok(())
        } else {
            Err(Error::Invalid { problems: self.0 })
        }
    }
}

/// Logs the effective configuration, as JSON on one line; secrets are `***`.
pub fn log_effective(config: &impl Serialize) {
    match serde_json::to_string(config) {
        Ok(config) => tracing::info!(%config, "effective configuration"),
        Err(error) => tracing::warn!(%error, "the configuration cannot be shown"),
    }
}

/// Printed in place of a secret.
const REDACTED: &str = "***";

/// A value that is never printed: Debug, Display and Serialize give `***`. In a config struct, use `Option<RedactedValue<…>>` with the default
/// `None`. A default secret would be serialized as `***`, and deserialization rejects that text.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct RedactedValue<T>(T);

impl<T> RedactedValue<T> {
    /// Wraps the value.
    pub fn new(value: T) -> Self {
        Self(value)
    }

    /// Returns the secret value. Never print it.
    pub fn expose(&self) -> &T {
        &self.0
    }
}

impl<T> From<T> for RedactedValue<T> {
    fn from(value: T) -> Self {
        Self(value)
    }
}

impl<T> fmt::Debug for RedactedValue<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(REDACTED)
    }
}

impl<T> fmt::Display for RedactedValue<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(REDACTED)
    }
}

impl<T> Serialize for RedactedValue<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(REDACTED)
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for RedactedValue<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = Value::deserialize(deserializer)?;
        if value.as_str() == Some(REDACTED) {
            return Err(serde::de::Error::custom("the secret itself is needed here, not its redacted form"));
        }
        // Replace the parser's error with a generic one, because the original would quote the secret.
        value::read(value)
            .map(Self)
            .map_err(|_| serde::de::Error::custom("a secret must be text: put it in quotes"))
    }
}
