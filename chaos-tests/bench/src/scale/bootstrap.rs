//! Parses the response to `POST /bootstrap`, as far as a simulated Envoy needs it: its node identity and its connection settings.
//! Source: Envoy's API v3, `bootstrap.proto`, `grpc_service.proto`, `backoff.proto`; protobuf's JSON mapping for durations.
use std::time::Duration;

use anyhow::Context as _;
use prost::Message as _;
use prost_types::value::Kind;
use prost_types::{ListValue, Struct};
use serde_json::Value;
use ursa_proto::discovery::Node;

/// Envoy's default back-off.
const BACK_OFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));

/// The parts of an Envoy bootstrap that a simulated Envoy uses.
#[derive(Clone, Debug)]
pub struct SimulatedBootstrap {
    /// The node identity. It is kept encoded to save memory, because each connection needs it only once.
    node: Box<[u8]>,
    /// Timeout for the TCP and TLS handshakes together.
    pub connect_timeout: Duration,
    /// Reconnect back-off: the upper limit of the first pause, and the upper limit of any pause.
    pub back_off: (Duration, Duration),
}

impl SimulatedBootstrap {
    /// Parses a bootstrap response.
    ///
    /// # Errors
    /// If the text cannot be parsed, or a field is missing.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        // Ursa answers in JSON, Kuma in YAML. The YAML parser reads both, but the JSON parser is faster.
        let json = serde_json::from_str(text);
        let all: Value = json
            .or_else(|_| serde_saphyr::from_str(text))
            .context("the bootstrap is neither JSON nor YAML")?;
        let find = |path: &str| all.pointer(path).or_else(|| all.pointer(&in_camel_case(path)));
        let at = |path: &str| find(path).with_context(|| format!("the bootstrap has no {path}"));
        let time = |path: &str| {
            let text = at(path)?.as_str().and_then(|text| text.strip_suffix('s')?.parse().ok());
            let time = text.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
            time.with_context(|| format!("{path} in the bootstrap is no duration"))
        };
        let back_off = "/dynamic_resources/ads_config/grpc_services/0/envoy_grpc/retry_policy/retry_back_off";
        let node = Node {
            id: at("/node/id")?.as_str().unwrap_or_default().to_owned(),
            cluster: at("/node/cluster")?.as_str().unwrap_or_default().to_owned(),
            metadata: match value(at("/node/metadata")?).kind {
                Some(Kind::StructValue(metadata)) => Some(metadata),
                _ => None,
            },
        };
        Ok(Self {
            node: node.encode_to_vec().into(),
            connect_timeout: time("/static_resources/clusters/0/connect_timeout")?,
            back_off: match find(back_off) {
                Some(_) => (
                    time(&format!("{back_off}/base_interval"))?,
                    time(&format!("{back_off}/max_interval"))?,
                ),
                None => BACK_OFF,
            },
        })
    }

    /// Decodes the node identity that the Envoy sends.
    ///
    /// # Errors
    /// This does not fail in practice, because [`SimulatedBootstrap::parse`] encoded the identity.
    pub fn node(&self) -> Result<Node, prost::DecodeError> {
        Node::decode(&*self.node)
    }

    /// Returns the reconnect delay after `failures` consecutive failures. `random` is the jitter, between 0 and 1.
    #[must_use]
    pub fn pause(&self, failures: u32, random: f64) -> Duration {
        let (first, longest) = self.back_off;
        let most = first.saturating_mul(1_u32.checked_shl(failures).unwrap_or(u32::MAX)).min(longest);
        most.mul_f64(random.clamp(0.0, 1.0))
    }
}

/// Converts a path to camel case. Protobuf's JSON allows two names for each field, such as `connect_timeout` and `connectTimeout`.
fn in_camel_case(path: &str) -> String {
    let mut words = path.split('_');
    let mut out = words.next().unwrap_or_default().to_owned();
    for word in words {
        let (first, rest) = word.split_at_checked(1).unwrap_or_default();
        out += &first.to_uppercase();
        out += rest;
    }
    out
}

fn value(json: &Value) -> prost_types::Value {
    let kind = match json {
        Value::Null => Kind::NullValue(0),
        Value::Bool(flag) => Kind::BoolValue(*flag),
        Value::Number(number) => Kind::NumberValue(number.as_f64().unwrap_or_default()),
        Value::String(text) => Kind::StringValue(text.clone()),
        Value::Array(items) => Kind::ListValue(ListValue {
            values: items.iter().map(value).collect(),
        }),
        Value::Object(fields) => Kind::StructValue(Struct {
            fields: fields.iter().map(|(key, field)| (key.clone(), value(field))).collect(),
        }),
    };
    prost_types::Value { kind: Some(kind) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn bootstrap_gives_node_id_connect_timeout_and_backoff() {
        let mut all = json!({
            "node": {"id": "default.a", "cluster": "svc", "metadata": {"dynamicMetadata": {"x": "y"}, "on": true, "list": [1]}},
            "dynamic_resources": {"ads_config": {"grpc_services": [
                {"envoy_grpc": {"retry_policy": {"retry_back_off": {"base_interval": "0.1s", "max_interval": "2s"}}}}]}},
            "static_resources": {"clusters": [{"connect_timeout": "10s"}]},
        });
        let bootstrap = SimulatedBootstrap::parse(&all.to_string()).unwrap();
        let node = bootstrap.node().unwrap();
        assert_eq!((node.id.as_str(), node.cluster.as_str()), ("default.a", "svc"));
        assert_eq!(node.metadata.unwrap().fields.len(), 3);
        assert_eq!(bootstrap.connect_timeout, Duration::from_secs(10));
        let pauses = [0, 1, 4, 5, 99].map(|failures| bootstrap.pause(failures, 1.0).as_millis());
        assert_eq!(pauses, [100, 200, 1600, 2000, 2000]);
        let yaml = "{node: {id: a.b, cluster: c, metadata: {}}, staticResources: {clusters: [{connectTimeout: 1s}]}}";
        let other = SimulatedBootstrap::parse(yaml).unwrap();
        assert_eq!((other.connect_timeout, other.back_off), (Duration::from_secs(1), BACK_OFF));
        all["static_resources"] = json!({"clusters": [{"connect_timeout": "soon"}]});
        let told = SimulatedBootstrap::parse(&all.to_string()).unwrap_err().to_string();
        assert!(told.contains("connect_timeout in the bootstrap is no duration"), "{told}");
    }
}
