//! Runs another program to its end, such as `kubectl` or `systemctl`.
use std::io::{self, Read, Write};
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

/// A program that is silent for this time after a message may wait for the user.
const PROMPT: Duration = Duration::from_secs(1);

/// Runs a program with `input`, and returns its standard output. If the program fails, the inner error has its message, or else its exit status.
pub fn run(program: &str, arguments: &[&str], input: &str) -> io::Result<Result<String, String>> {
    run_command(Command::new(program).args(arguments), input, &mut io::sink())
}

/// Like [`run`], and copies each message that the program waits after to `prompts`.
pub(crate) fn run_command(command: &mut Command, input: &str, prompts: &mut (dyn Write + Send)) -> io::Result<Result<String, String>> {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let (stdin, stderr) = (child.stdin.take(), child.stderr.take());
    let (sender, chunks) = mpsc::sync_channel(64);
    let (ended, stderr) = std::thread::scope(|scope| {
        // A program that does not read its input has failed, and its exit status says so.
        scope.spawn(move || stdin.map(|mut stdin| stdin.write_all(input.as_bytes())));
        scope.spawn(move || stderr.map(|stderr| read_chunks(stderr, |chunk| drop(sender.send(chunk)))));
        let messages = scope.spawn(move || collect(&chunks, prompts, Duration::MAX, |_| false));
        (child.wait_with_output(), messages.join().unwrap_or_default())
    });
    let ended = ended?;
    let stdout = String::from_utf8_lossy(&ended.stdout).into_owned();
    if ended.status.success() {
        return Ok(Ok(stdout));
    }
    // A killed program has printed only data, which may be a Secret.
    let stdout = if ended.status.code().is_some() { stdout.trim() } else { "" };
    let message = [stderr.trim(), stdout].into_iter().find(|text| !text.is_empty());
    Ok(Err(message.map_or_else(|| ended.status.to_string(), str::to_owned)))
}

/// Reads a stream to its end, and passes each part on at once: a prompt does not end with a newline.
pub(crate) fn read_chunks(mut stream: impl Read, mut pass: impl FnMut(Vec<u8>)) {
    let mut buffer = [0; 4096];
    loop {
        match stream.read(&mut buffer) {
            Ok(length @ 1..) => pass(buffer[..length].to_vec()),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            _ => return,
        }
    }
}

/// Collects a program's messages until they end, are complete, or pause for `timeout`. It copies those before a pause to `prompts`.
pub(crate) fn collect(
    chunks: &Receiver<Vec<u8>>,
    prompts: &mut dyn Write,
    timeout: Duration,
    is_complete: impl Fn(&[u8]) -> bool,
) -> String {
    let (mut text, mut shown, mut silence) = (Vec::new(), 0, Duration::ZERO);
    while silence < timeout && !is_complete(&text) {
        match chunks.recv_timeout(PROMPT) {
            Ok(chunk) => {
                text.extend(chunk);
                silence = Duration::ZERO;
            }
            Err(RecvTimeoutError::Timeout) => {
                let _ = prompts.write_all(&text[shown..]);
                (shown, silence) = (text.len(), silence + PROMPT);
            }
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    String::from_utf8_lossy(&text).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subprocess_takes_large_input_and_reports_why_it_failed() {
        let input = "a".repeat(1 << 20);
        assert_eq!(run("cat", &[], &input).unwrap().unwrap().len(), input.len());
        for (script, reason) in [
            ("echo data; echo why >&2; exit 1", "why"),
            ("echo why; exit 1", "why"),
            ("exit 3", "exit status: 3"),
            ("echo data; kill -9 $$", "signal: 9 (SIGKILL)"),
        ] {
            assert_eq!(run("sh", &["-c", script], &input).unwrap().unwrap_err(), reason);
        }
    }

    #[test]
    fn prompt_is_shown_while_the_program_waits() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("screen");
        let mut screen = std::fs::File::create(&path).unwrap();
        let script = r#"printf 'Code: ' >&2; until [ -s "$0" ]; do sleep 0.1; done; echo done"#;
        let ended = run_command(Command::new("sh").args(["-c", script]).arg(&path), "", &mut screen);
        assert_eq!(ended.unwrap().unwrap(), "done\n");
        assert_eq!(std::fs::read_to_string(path).unwrap(), "Code: ");
    }
}
