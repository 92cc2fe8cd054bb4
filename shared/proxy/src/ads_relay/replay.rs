//! Serves the stored resources to a starting Envoy, as a delta ADS server. The replay ends when Envoy is live. Envoy is then in the same
//! state as one that has lost its control plane: it reconnects, and names the versions that it has.
//!
//! Source: <https://www.envoyproxy.io/docs/envoy/latest/api-docs/xds_protocol>, "Incremental xDS".
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};

use prost::Message;
use tokio::net::UnixStream;

use super::wire::{self, DeltaRequest, GrpcMessages};
use crate::stored::ResourcesByType;
use crate::stored::record::{DeltaResponse, is_wildcard};

/// Serves one connection, until `live` has resolved and Envoy has answered everything. Returns the names of the resources that Envoy has
/// rejected. Envoy's log has the reasons.
pub(super) async fn serve(envoy: UnixStream, resources: &ResourcesByType, live: impl Future<Output = ()>) -> io::Result<Vec<String>> {
    let mut connection = h2::server::handshake(envoy).await.map_err(io::Error::other)?;
    let stream = connection.accept().await.ok_or(ErrorKind::UnexpectedEof)?;
    let (request, mut respond) = stream.map_err(io::Error::other)?;
    let head = http::Response::builder().header(http::header::CONTENT_TYPE, "application/grpc");
    let head = head.body(()).map_err(io::Error::other)?;
    let mut responses = respond.send_response(head, false).map_err(io::Error::other)?;
    let (mut requests, mut messages, mut replay) = (request.into_body(), GrpcMessages::default(), Replay::new(resources));
    let (mut live, mut is_live) = (std::pin::pin!(live), false);
    while !(is_live && replay.unanswered.is_empty()) {
        let data = tokio::select! {
            biased;
            // This also drives the connection.
            _ = connection.accept() => return Err(ErrorKind::UnexpectedEof.into()),
            data = requests.data() => data.ok_or(ErrorKind::UnexpectedEof)?.map_err(io::Error::other)?,
            () = &mut live, if !is_live => {
                is_live = true;
                continue;
            }
        };
        requests.flow_control().release_capacity(data.len()).map_err(io::Error::other)?;
        messages.push(&data);
        while let Some(message) = messages.pop()? {
            for response in replay.handle(DeltaRequest::decode(message)?) {
                responses.send_data(wire::encode(&response), false).map_err(io::Error::other)?;
            }
        }
    }
    Ok(replay.rejected)
}

/// The state of one stream.
struct Replay<'a> {
    resources: &'a ResourcesByType,
    /// The types that Envoy has requested.
    types: BTreeSet<String>,
    /// The names of the resources in each response that Envoy has not answered, by nonce.
    unanswered: BTreeMap<String, Vec<String>>,
    responses: u64,
    rejected: Vec<String>,
}

impl<'a> Replay<'a> {
    fn new(resources: &'a ResourcesByType) -> Self {
        Self {
            resources,
            types: BTreeSet::new(),
            unanswered: BTreeMap::new(),
            responses: 0,
            rejected: Vec::new(),
        }
    }

    fn handle(&mut self, request: DeltaRequest) -> Vec<DeltaResponse> {
        let (type_url, mut groups) = (request.type_url, Vec::new());
        // Envoy applies the valid resources of a rejected response, but would not name them to the control plane, which then could not
        // remove them. So they are sent again in halves.
        match self.unanswered.remove(&request.nonce).filter(|_| request.error.is_some()) {
            Some(mut names) if names.len() > 1 => groups.extend([names.split_off(names.len() / 2), names]),
            rejected => self.rejected.extend(rejected.into_iter().flatten()),
        }
        let is_first = self.types.insert(type_url.clone());
        // A cluster that Envoy requests on demand gets no answer, as from an unreachable control plane.
        if is_wildcard(&type_url) && is_first {
            groups.push(
                self.resources
                    .get(&type_url)
                    .into_iter()
                    .flat_map(BTreeMap::keys)
                    .cloned()
                    .collect(),
            );
        } else if !is_wildcard(&type_url) && !request.subscribe.is_empty() {
            groups.push(request.subscribe);
        }
        groups.into_iter().map(|names| self.respond(&type_url, names)).collect()
    }

    fn respond(&mut self, type_url: &str, names: Vec<String>) -> DeltaResponse {
        self.responses += 1;
        let mut response = DeltaResponse {
            type_url: type_url.to_owned(),
            nonce: format!("stored-{}", self.responses),
            ..DeltaResponse::default()
        };
        for name in &names {
            match self.resources.get(type_url).and_then(|resources| resources.get(name)) {
                Some(resource) => response.resources.push(resource.clone()),
                None => response.removed.push(name.clone()),
            }
        }
        self.unanswered.insert(response.nonce.clone(), names);
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ads_relay::wire::ErrorDetail;
    use crate::stored::record::{DeltaResource, LISTENER};

    #[test]
    fn replay_isolates_the_resource_that_envoy_rejects() {
        let listeners = ["a", "b", "bad", "c"].map(str::to_owned).map(|name| {
            let resource = DeltaResource {
                name: name.clone(),
                ..DeltaResource::default()
            };
            (name, resource)
        });
        let resources = ResourcesByType::from([(LISTENER.to_owned(), listeners.into())]);
        let request = |nonce: String, is_rejected: bool| DeltaRequest {
            type_url: LISTENER.into(),
            nonce,
            error: is_rejected.then(ErrorDetail::default),
            ..DeltaRequest::default()
        };
        let (mut replay, mut accepted) = (Replay::new(&resources), BTreeSet::new());
        let mut responses = replay.handle(request(String::new(), false));
        while let Some(response) = responses.pop() {
            let names = Vec::from_iter(response.resources.into_iter().map(|resource| resource.name));
            let is_rejected = names.contains(&"bad".to_owned());
            accepted.extend(names.into_iter().filter(|_| !is_rejected));
            responses.extend(replay.handle(request(response.nonce, is_rejected)));
        }
        assert_eq!(Vec::from_iter(accepted), ["a", "b", "c"]);
        assert_eq!((replay.rejected, replay.unanswered.len()), (vec!["bad".to_owned()], 0));
    }
}
