//! Runs one of our programs as a child process of a test.
use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use ursa_test_kit::wait;

/// A running program, killed when dropped. Its output goes into a file.
pub struct RunningProgram {
    child: Child,
    output: PathBuf,
}

impl RunningProgram {
    /// Starts `binary` without this process's environment. Its output goes to `dir`.
    ///
    /// # Panics
    /// It cannot be started.
    pub fn start(binary: &str, dir: &Path, arguments: &[String], environment: &[(&str, &str)]) -> Self {
        let output = dir.join("output");
        let file = File::create(&output).expect("a file for the output");
        let child = Command::new(binary)
            .args(arguments)
            .env_clear()
            .envs(environment.iter().copied())
            .stdin(Stdio::null())
            .stdout(file.try_clone().expect("a second handle"))
            .stderr(file)
            .kill_on_drop(true)
            .spawn()
            .expect("a built program");
        Self { child, output }
    }

    /// Returns the program's process id.
    ///
    /// # Panics
    /// Panics if the program has exited.
    pub fn pid(&self) -> i32 {
        self.child.id().expect("a running program").cast_signed()
    }

    /// The program's output so far.
    pub fn output(&self) -> String {
        std::fs::read_to_string(&self.output).unwrap_or_default()
    }

    /// Waits until the program exits, and returns its exit status.
    ///
    /// # Panics
    /// Panics if the program does not exit in time.
    pub async fn ended(&mut self) -> ExitStatus {
        let output = &self.output;
        let wait = wait::ConditionWaiter::new("the program exits").context(|| std::fs::read_to_string(output).unwrap_or_default());
        wait.within(self.child.wait()).await.expect("a child of ours")
    }
}

/// Sends one GET over a new connection, and closes it after the answer. If the answer breaks off, returns the part that arrived.
///
/// # Errors
/// The connection cannot be opened, or breaks.
pub async fn get(address: SocketAddr, path: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    stream
        .write_all(format!("GET {path} HTTP/1.1\r\nhost: test\r\n\r\n").as_bytes())
        .await?;
    let mut answer = Vec::new();
    // Do not wait for the connection to close. Envoy keeps a draining connection open for 6 s unless the client closes it.
    while !is_whole(&answer) && stream.read_buf(&mut answer).await? > 0 {}
    Ok(String::from_utf8_lossy(&answer).into_owned())
}

fn is_whole(answer: &[u8]) -> bool {
    let text = String::from_utf8_lossy(answer);
    let Some((head, body)) = text.split_once("\r\n\r\n") else {
        return false;
    };
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    length.is_some_and(|length: usize| body.len() >= length)
}
