//! Reads which zone has an open KDS stream at which node of the global control plane.
use std::collections::BTreeMap;

use serde_json::Value;

use crate::client::TestHttpClient;

/// A zone's open stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZoneSyncStream {
    /// The stream's id, which is different for each connection.
    pub id: String,
    /// The instance id of the node that serves the stream.
    pub instance: String,
}

/// Asks one node of the global control plane for the open KDS streams of all zones. Returns them by zone name.
///
/// # Errors
/// If the node does not answer.
pub async fn streams(node: &TestHttpClient) -> anyhow::Result<BTreeMap<String, ZoneSyncStream>> {
    Ok(streams_in(&node.get_json("/zones/_overview").await?))
}

fn streams_in(overview: &Value) -> BTreeMap<String, ZoneSyncStream> {
    let list = |v: &Value| v.as_array().cloned().unwrap_or_default();
    let text = |v: &Value| v.as_str().unwrap_or_default().to_owned();
    let mut open = BTreeMap::new();
    for zone in list(&overview["items"]) {
        for subscription in list(&zone["zoneInsight"]["subscriptions"]) {
            if subscription["disconnectTime"].is_null() {
                let stream = ZoneSyncStream {
                    id: text(&subscription["id"]),
                    instance: text(&subscription["globalInstanceId"]),
                };
                open.insert(text(&zone["name"]), stream);
            }
        }
    }
    open
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_open_subscriptions_are_read_from_the_overview() {
        let overview = json!({"items": [
            {"name": "east", "zoneInsight": {"subscriptions": [{"id": "1", "globalInstanceId": "a", "disconnectTime": "x"}, {"id": "2", "globalInstanceId": "b"}]}},
            {"name": "west", "zoneInsight": {"subscriptions": [{"id": "3", "globalInstanceId": "a", "disconnectTime": "x"}]}}]});
        let open = streams_in(&overview);
        assert_eq!(open.len(), 1);
        assert_eq!((open["east"].id.as_str(), open["east"].instance.as_str()), ("2", "b"));
    }
}
