//! One lasting connection to Envoy's admin interface. A task finishes each request, so a caller that gives up does not break the connection.
use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::Full;
use tokio::sync::{mpsc, oneshot};
use ursa_runtime::{TaskExitPolicy, TaskGroup};

use super::MAX_BODY;
use crate::http1::{Connection, Error};

type Answer = Result<(StatusCode, Bytes), Error>;

#[derive(Debug)]
pub(super) struct Pinned(mpsc::Sender<(Request<Full<Bytes>>, oneshot::Sender<Answer>)>);

impl Pinned {
    pub(super) fn start(mut connection: Connection, tasks: &TaskGroup) -> Self {
        let (sender, mut requests) = mpsc::channel::<(_, oneshot::Sender<Answer>)>(1);
        let serve = async move {
            while let Some((request, caller)) = requests.recv().await {
                drop(caller.send(connection.exchange(request, MAX_BODY).await));
            }
        };
        tasks.spawn("envoy-admin", TaskExitPolicy::Ignore, |cancel| async move {
            cancel.run_until_cancelled(serve).await;
        });
        Self(sender)
    }

    pub(super) async fn exchange(&self, request: Request<Full<Bytes>>) -> Answer {
        let (caller, answer) = oneshot::channel();
        let ended = || Error::Body("the connection ended".into());
        self.0.send((request, caller)).await.map_err(|_| ended())?;
        answer.await.map_err(|_| ended())?
    }
}
