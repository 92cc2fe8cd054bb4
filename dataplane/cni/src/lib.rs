//! The CNI plugin. It passes the network namespace of a new Pod to the agent on the Kubernetes node (`dataplane cni-agent`), and waits
//! until the agent has redirected the Pod's traffic. The plugin itself changes no network settings and has no credentials.
//!
//! Invariant: a Pod without the annotation [`ANNOTATION`] never depends on the agent.
//! Source: <https://github.com/containernetworking/cni/blob/main/SPEC.md>.
use std::fs::File;
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::mem::MaybeUninit;
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use serde_json::{Value, json};

/// The Pod annotation that requests traffic redirection. Its value is a JSON list of flags for `dataplane transparent-proxy install`.
pub const ANNOTATION: &str = "ursa.io/redirect";
const VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];
/// Maximum input size. Kubernetes limits the annotations of a Pod to 256 KiB.
const MAX_INPUT: u64 = 4 * 1024 * 1024;
/// Maximum size of the agent's response.
const MAX_ANSWER: u64 = 64 * 1024;
/// Default of the setting `waitSeconds`: how long the plugin waits for an agent that is not running. The Pod starts sooner this way than if
/// the plugin failed, because the kubelet retries only after 10 s.
const WAIT_SECONDS: u64 = 60;
const ATTEMPTS_A_SECOND: u32 = 10;
/// Timeout for the agent's response. One Pod takes a fraction of a second, but many Pods may start at once.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);

/// Error codes from the CNI specification.
#[derive(Clone, Copy)]
enum Code {
    InvalidVariable = 4,
    Undecodable = 6,
    InvalidConfig = 7,
    TryAgain = 11,
}

/// One call by the container runtime.
#[derive(Debug)]
pub struct CniCall {
    /// The value of `CNI_COMMAND`, such as `ADD` or `DEL`.
    pub command: String,
    /// The value of `CNI_NETNS`: the path of the Pod's network namespace.
    pub netns: PathBuf,
    /// The value of `CNI_ARGS`, which holds the Pod's name and namespace.
    pub arguments: String,
}

impl CniCall {
    /// Handles the call and returns what the plugin prints, if anything. `input` is the network configuration.
    ///
    /// # Errors
    /// The error object to print.
    pub fn answer(&self, input: impl Read) -> Result<Option<Value>, Value> {
        let config = serde_json::from_reader::<_, Value>(io::BufReader::new(input.take(MAX_INPUT)));
        let version = config.as_ref().ok().and_then(|config| config["cniVersion"].as_str());
        let version = version.unwrap_or("1.0.0").to_owned();
        let result = match (self.command.as_str(), config) {
            ("VERSION", _) => Ok(Some(json!({"cniVersion": version, "supportedVersions": VERSIONS}))),
            // There is nothing to clean up, because the rules are deleted with the Pod's network namespace.
            ("DEL" | "CHECK" | "GC" | "STATUS", _) => Ok(None),
            ("ADD", Ok(config)) => {
                let result = config.get("prevResult").cloned().unwrap_or_else(|| json!({"cniVersion": version}));
                self.add(&config).map(|()| Some(result))
            }
            ("ADD", Err(error)) => Err((Code::Undecodable, format!("cannot read the network configuration: {error}"))),
            (other, _) => Err((Code::InvalidVariable, format!("CNI_COMMAND {other:?} is not known"))),
        };
        result.map_err(|(code, message)| json!({"cniVersion": version, "code": code as u8, "msg": message}))
    }

    fn add(&self, config: &Value) -> Result<(), (Code, String)> {
        let runtime = &config["runtimeConfig"];
        // Accept both spellings: containerd writes `Servers`, but the CNI conventions specify `servers`.
        let nameservers = runtime["dns"].get("Servers").or(runtime["dns"].get("servers"));
        let nameservers = nameservers.and_then(Value::as_array).filter(|servers| !servers.is_empty());
        let flags = runtime["io.kubernetes.cri.pod-annotations"][ANNOTATION].as_str();
        // Do nothing if the Pod has no redirect annotation, or if the runtime passes no annotations or no nameservers. A sidecar that still
        // needs redirection gets it later from the agent, which polls the sidecars.
        let (Some(flags), Some(nameservers)) = (flags, nameservers) else {
            return Ok(());
        };
        let Some(socket) = config["socket"].as_str() else {
            return Err((Code::InvalidConfig, "the configuration of ursa-cni has no `socket`".into()));
        };
        let netns = File::open(&self.netns).map_err(|error| {
            let message = format!("cannot open CNI_NETNS {}: {error}", self.netns.display());
            (Code::InvalidVariable, message)
        })?;
        let request = json!({"pod": self.pod(), "flags": flags, "nameservers": nameservers});
        let seconds = config["waitSeconds"].as_u64().unwrap_or(WAIT_SECONDS);
        match ask_until_answered(socket, &request, &netns, seconds) {
            Ok(None) => Ok(()),
            Ok(Some(refusal)) => Err((Code::InvalidConfig, format!("ursa-cni cannot redirect this Pod: {refusal}"))),
            Err(error) => Err((
                Code::TryAgain,
                format!(
                    "the agent of ursa-cni on this node does not answer ({error}). \
                     Check its Pod: kubectl get pods -A -o wide -l app.kubernetes.io/name=ursa-cni"
                ),
            )),
        }
    }

    /// Returns the Pod's name as `name.namespace`, for the agent's log.
    fn pod(&self) -> String {
        let value = |key| self.arguments.split(';').find_map(|pair| pair.strip_prefix(key));
        let [name, namespace] = ["K8S_POD_NAME=", "K8S_POD_NAMESPACE="].map(|key| value(key).unwrap_or("unknown"));
        format!("{name}.{namespace}")
    }
}

/// Sends the request, and retries while the agent starts or restarts. Returns the agent's reason if it refuses.
fn ask_until_answered(socket: &str, request: &Value, netns: &File, seconds: u64) -> io::Result<Option<String>> {
    let mut retries = seconds.saturating_mul(ATTEMPTS_A_SECOND.into());
    loop {
        match ask(socket, request, netns) {
            // Retry all errors except a response timeout (`WouldBlock`), because the plugin has then already waited long enough.
            Err(error) if retries > 0 && error.kind() != ErrorKind::WouldBlock => retries -= 1,
            answer => return answer,
        }
        // Sleep before the next attempt, because a Unix socket gives no event when a listener appears.
        std::thread::sleep(Duration::from_secs(1) / ATTEMPTS_A_SECOND);
    }
}

/// Sends one byte with the namespace's file descriptor, then the request as JSON. The response is `{"error": null}` or `{"error": "why"}`.
fn ask(socket: &str, request: &Value, netns: &File) -> io::Result<Option<String>> {
    let mut agent = UnixStream::connect(socket)?;
    agent.set_read_timeout(Some(ANSWER_WITHIN))?;
    agent.set_write_timeout(Some(ANSWER_WITHIN))?;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let descriptors = [netns.as_fd()];
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    sendmsg(&agent, &[IoSlice::new(b"\n")], &mut control, SendFlags::NOSIGNAL)?;
    agent.write_all(request.to_string().as_bytes())?;
    agent.shutdown(Shutdown::Write)?;
    let mut answer = Vec::new();
    agent.take(MAX_ANSWER).read_to_end(&mut answer)?;
    match serde_json::from_slice::<Value>(&answer).unwrap_or_default().get("error") {
        Some(Value::Null) => Ok(None),
        Some(Value::String(why)) => Ok(Some(why.clone())),
        _ => Err(io::Error::other("it ended without an answer")),
    }
}
