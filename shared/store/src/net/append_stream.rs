//! A gRPC stream on which a leader sends appends to a follower, one after the other. Separate calls would each need their own headers and
//! routing, which takes about twice as long on both sides.
//!
//! - A call that gets no response ends the stream, so a response is never matched to the wrong call
//!   (`late_append_response_is_not_matched_to_the_next_call` in `src/tests/peer_calls.rs`).
//! - The first call on a stream must not need more round trips than later calls. Otherwise, on a slow link, the first call of every new
//!   stream would time out.
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};
use ursa_proto::peer::raft_client::RaftClient;
use ursa_proto::peer::{Answer, Call};

/// The stream to one follower.
#[derive(Debug, Default)]
pub(crate) struct AppendStream(Option<Box<Open>>);

#[derive(Debug)]
struct Open {
    calls: mpsc::Sender<Call>,
    answers: Streaming<Answer>,
}

impl AppendStream {
    /// Sends a call to the member that `client` reaches. If the future is dropped, the call may have had its effect.
    ///
    /// # Errors
    /// Returns the gRPC status that a unary call would return.
    pub(crate) async fn ask(&mut self, mut client: RaftClient<Channel>, call: Call) -> Result<Response<Answer>, Status> {
        // The stream may have ended since the last call. In that case, resend on a new stream: a repeated append is harmless.
        if let Some(open) = self.0.take()
            && open.calls.send(call.clone()).await.is_ok()
            && let Ok(answer) = self.hear(open).await
        {
            return Ok(answer);
        }
        let (calls, sent) = mpsc::channel(1);
        // Queue the call before the stream is opened, so that both are sent in the same packet.
        calls.try_send(call).map_err(|_| ended())?;
        let answers = client.appends(ReceiverStream::new(sent)).await?.into_inner();
        self.hear(Box::new(Open { calls, answers })).await
    }

    async fn hear(&mut self, mut open: Box<Open>) -> Result<Response<Answer>, Status> {
        let answer = open.answers.message().await?.ok_or_else(ended)?;
        self.0 = Some(open);
        Ok(Response::new(answer))
    }
}

fn ended() -> Status {
    Status::unknown("the other side has ended the stream")
}
