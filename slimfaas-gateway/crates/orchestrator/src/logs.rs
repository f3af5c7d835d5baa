//! Streams the logs of replicas and job runs. The control runtime reads them, so that traffic
//! threads never wait for the orchestrator.

use std::pin::Pin;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt, stream};
use slimfaas_platform::drain;
use slimfaas_registry::pod::{Pod, PodState};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

/// Maximum concurrent streams; each holds a connection to the orchestrator and a few chunks.
pub const STREAMS_MAX: usize = 64;

/// Chunks that are buffered for a slow reader.
const CHUNKS: usize = 8;

/// A log, as a stream of byte chunks. An error is its last item.
pub type LogStream = Pin<Box<dyn Stream<Item = Result<Bytes, LogInterrupted>> + Send>>;

/// The connection to the orchestrator was lost before the end of a log, or the gateway is stopping.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the log was interrupted")]
pub struct LogInterrupted;

/// A message to the reader of a log. A channel that closes before `End` was interrupted.
enum LogMessage {
    Chunk(Bytes),
    End,
}

/// The options of a request for a function's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaLog {
    /// Name of the pod; `None` selects it with [`most_relevant_pod`].
    pub pod: Option<String>,
    /// Name of the container; `None` selects the pod's default.
    pub container: Option<String>,
    /// Reads the log of the previous container instance.
    pub previous: bool,
    /// Keeps streaming until the reader disconnects.
    pub follow: bool,
    /// Number of trailing lines to read; `None` reads all.
    pub tail: Option<u32>,
}

/// The reason why a log cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogError {
    /// The requested log does not exist.
    #[error("log not found")]
    Unknown,
    /// The orchestrator rejected the request, or does not provide logs.
    #[error("rejected by the cluster: {0}")]
    Refused(String),
    /// The orchestrator is unavailable, or too many streams are open.
    #[error("the cluster is unavailable: {0}")]
    Unavailable(String),
}

/// Selects the pod whose log is most useful for troubleshooting: failed before starting, and
/// starting before ready.
pub fn most_relevant_pod(pods: &[Pod]) -> Option<&Pod> {
    pods.iter().min_by_key(|pod| match pod.state {
        PodState::Failed(_) => 0,
        PodState::Starting => 1,
        PodState::Ready => 2,
        PodState::Terminating | PodState::Pending(_) => 3,
    })
}

/// The handle of a [`LogStreamer`]. Cheap to clone.
#[derive(Clone)]
pub struct LogReader(mpsc::Sender<LogRequest>);

struct LogRequest {
    opening: BoxFuture<'static, Result<LogStream, LogError>>,
    reply: oneshot::Sender<Result<LogStream, LogError>>,
}

/// Reads the streams that [`LogReader`] requests.
pub struct LogStreamer(mpsc::Receiver<LogRequest>);

/// Creates a reader and the worker that serves it.
pub fn channel() -> (LogReader, LogStreamer) {
    let (sender, requests) = mpsc::channel(STREAMS_MAX);
    (LogReader(sender), LogStreamer(requests))
}

impl LogReader {
    /// Runs `opening` on the control runtime and streams its log. Dropping the stream closes the
    /// log.
    ///
    /// # Errors
    ///
    /// Fails if `opening` fails, or if [`STREAMS_MAX`] streams are already open.
    pub async fn read(
        &self,
        opening: impl Future<Output = Result<LogStream, LogError>> + Send + 'static,
    ) -> Result<LogStream, LogError> {
        let (reply, answer) = oneshot::channel();
        let request = LogRequest {
            opening: Box::pin(opening),
            reply,
        };

        self.0
            .try_send(request)
            .map_err(|_full| too_many_streams())?;
        answer.await.map_err(|_dropped| too_many_streams())?
    }
}

fn too_many_streams() -> LogError {
    LogError::Unavailable(format!("{STREAMS_MAX} logs are being read already"))
}

impl LogStreamer {
    /// Serves log requests until the drain starts.
    pub async fn run(mut self, mut end: drain::Watch) {
        let mut streams = JoinSet::new();
        loop {
            tokio::select! {
                biased; // the end first
                () = end.signaled() => break,
                Some(_ended) = streams.join_next() => {}
                Some(request) = self.0.recv() => {
                    // A dropped request reports to its caller that there are too many streams.
                    if streams.len() < STREAMS_MAX {
                        streams.spawn(serve(request));
                    }
                }
                else => break,
            }
        }
        streams.shutdown().await;
    }
}

async fn serve(request: LogRequest) {
    let LogRequest { opening, mut reply } = request;
    let opened = tokio::select! {
        biased; // a caller that has left must not keep a stream
        () = reply.closed() => return,
        opened = opening => opened,
    };

    match opened {
        Ok(chunks) => {
            let (sender, receiver) = mpsc::channel(CHUNKS);
            if reply.send(Ok(received_log(receiver))).is_ok() {
                forward(chunks, sender).await;
            }
        }
        Err(error) => {
            // The caller may have left meanwhile.
            let _ = reply.send(Err(error));
        }
    }
}

/// Copies chunks until the log ends or fails, or its reader leaves.
async fn forward(mut chunks: LogStream, sender: mpsc::Sender<LogMessage>) {
    loop {
        let next = tokio::select! {
            () = sender.closed() => return,
            next = chunks.next() => next,
        };
        let chunk = match next {
            Some(Ok(chunk)) => chunk,
            Some(Err(LogInterrupted)) => return,
            None => break,
        };
        if sender.send(LogMessage::Chunk(chunk)).await.is_err() {
            return;
        }
    }

    // The reader may have left meanwhile.
    let _ = sender.send(LogMessage::End).await;
}

/// Returns the reader's side of [`forward`].
fn received_log(receiver: mpsc::Receiver<LogMessage>) -> LogStream {
    Box::pin(stream::try_unfold(receiver, |mut receiver| async move {
        let message = receiver.recv().await;
        match message {
            Some(LogMessage::Chunk(chunk)) => Ok(Some((chunk, receiver))),
            Some(LogMessage::End) => Ok(None),
            None => Err(LogInterrupted),
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_complete_log_ends_without_an_error() {
        let (reader, streamer) = channel();
        let (_trigger, end) = drain::channel();
        let mut tasks = JoinSet::new();
        tasks.spawn(streamer.run(end));
        let open = |log: LogStream| reader.read(std::future::ready(Ok(log)));
        let line = || Ok(Bytes::from_static(b"line"));

        for items in [vec![line()], vec![line(), Err(LogInterrupted)]] {
            let log = open(Box::pin(stream::iter(items.clone()))).await.unwrap();
            assert_eq!(log.collect::<Vec<_>>().await, items);
        }

        let mut followed = open(Box::pin(stream::pending())).await.unwrap();
        tasks.shutdown().await;
        assert_eq!(followed.next().await, Some(Err(LogInterrupted)));
    }
}
