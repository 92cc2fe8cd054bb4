//! Runs `kubectl` and `helm` as a user does, and judges their results.
use std::fmt::{self, Display};
use std::process::Stdio;

use tokio::io::AsyncWriteExt;

use super::polling::{CommandFailure, wait};

/// The output of a command that has succeeded.
#[derive(Debug)]
pub struct CommandOutput {
    pub stdout: String,
    /// The standard error, where `kubectl` prints the warnings of webhooks.
    pub stderr: String,
}

/// A command that a test can run once, or until it prints a text.
#[derive(Clone, Debug)]
#[must_use]
pub struct TestCommand {
    words: Vec<String>,
    stdin: String,
}

impl TestCommand {
    /// Takes the program and its arguments from `line`, split at white space. No shell reads the line.
    pub fn new(line: &str) -> Self {
        let (words, stdin) = (Vec::new(), String::new());
        Self { words, stdin }.args(line)
    }

    /// Adds arguments, split at white space.
    pub fn args(mut self, line: &str) -> Self {
        self.words.extend(line.split_whitespace().map(str::to_owned));
        self
    }

    /// Adds one argument, which may contain white space.
    pub fn arg(mut self, argument: impl Into<String>) -> Self {
        self.words.push(argument.into());
        self
    }

    /// Sets the standard input.
    pub fn stdin(mut self, text: impl Into<String>) -> Self {
        self.stdin = text.into();
        self
    }

    /// Runs the command once. Dropping the future kills it.
    ///
    /// # Errors
    /// If its exit status is not 0. The error has all that it printed, and does not have its arguments.
    ///
    /// # Panics
    /// If the program cannot start.
    pub async fn output(&self) -> Result<CommandOutput, CommandFailure> {
        let mut command = tokio::process::Command::new(&self.words[0]);
        command.args(&self.words[1..]).kill_on_drop(true);
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = child.unwrap_or_else(|error| panic!("cannot start `{self}`: {error}"));
        let mut stdin = child.stdin.take().expect("the input is a pipe");
        // A command that does not read its input has failed, and its exit status says so.
        let write = async move { stdin.write_all(self.stdin.as_bytes()).await };
        let ended = tokio::join!(write, child.wait_with_output()).1?;
        let [stdout, stderr] = [ended.stdout, ended.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        if ended.status.success() {
            Ok(CommandOutput { stdout, stderr })
        } else {
            Err(CommandFailure(format!("{stdout}{stderr}({})", ended.status)))
        }
    }

    /// Runs the command once, and returns its standard output. Panics if it fails.
    pub async fn run(&self) -> String {
        match self.output_in_time().await {
            Ok(output) => output.stdout,
            Err(failure) => panic!("`{self}` failed: {failure:?}"),
        }
    }

    /// Runs the command once, and asserts that it fails and prints `reason`. A refusal that needs a second try has let something through.
    pub async fn refused(&self, reason: &str) {
        match self.output_in_time().await {
            Ok(output) => panic!("`{self}` was not refused with {reason:?}: {output:?}"),
            Err(CommandFailure(text)) => assert!(text.contains(reason), "`{self}` failed, but not with {reason:?}: {text}"),
        }
    }

    /// Repeats the command until it succeeds and its standard output contains `text`, and returns that output.
    pub async fn prints(&self, text: &str) -> String {
        let check = async || match self.output().await?.stdout {
            stdout if stdout.contains(text) => Ok(stdout),
            stdout => Err(CommandFailure(stdout)),
        };
        wait(&format!("`{self}` prints {text:?}")).until(check).await
    }

    async fn output_in_time(&self) -> Result<CommandOutput, CommandFailure> {
        wait(&format!("`{self}` ends")).within(self.output()).await
    }

    /// Runs the command in a `drop`, which must not panic. It ignores the standard input, and returns all that the command printed.
    pub(super) fn run_blocking(&self) -> String {
        match std::process::Command::new(&self.words[0]).args(&self.words[1..]).output() {
            Ok(ended) => String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).into_owned(),
            Err(error) => format!("cannot start `{self}`: {error}\n"),
        }
    }

    /// Prints the command and its output to the report of a failed test.
    pub(super) fn report(&self) {
        eprintln!("\n$ {self}\n{}", self.run_blocking());
    }
}

impl Display for TestCommand {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.words.join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> TestCommand {
        TestCommand::new("sh -c").arg(script)
    }

    #[tokio::test]
    async fn command_gets_stdin_and_its_failure_text_covers_both_outputs() {
        assert_eq!(TestCommand::new("cat").stdin("text").run().await, "text");
        shell("echo out; echo err >&2; exit 1").refused("out\nerr").await;
    }

    #[tokio::test]
    #[should_panic(expected = "was not refused")]
    async fn command_that_succeeds_is_not_refused() {
        shell("echo forbidden").refused("forbidden").await;
    }

    #[tokio::test]
    #[should_panic(expected = "failed, but not with")]
    async fn reason_of_a_refusal_is_not_taken_from_the_arguments() {
        shell("exit 1 # forbidden").refused("forbidden").await;
    }
}
