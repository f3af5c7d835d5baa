//! Streams the output of replicas and job runs. The control runtime reads it from the cluster, so that the traffic plane
//! never waits.

use std::pin::Pin;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use slimfaas_runtime::drain;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use crate::cluster::ClusterFuture;
use crate::view::{Pod, PodState};

/// Concurrent streams; each holds a connection to the cluster and a few chunks.
pub const STREAMS_MAX: usize = 64;

/// Chunks that are buffered for a slow reader.
const CHUNKS: usize = 8;

pub type LogStream = Pin<Box<dyn Stream<Item = Bytes> + Send>>;

/// Which part of a function's output.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaLog {
    /// `None`: the replica that has most to say. One that fails goes before one that serves.
    pub pod: Option<String>,
    /// `None`: the only one, or the pod's default.
    pub container: Option<String>,
    /// Of the container's run before the present one.
    pub previous: bool,
    /// Goes on until the reader leaves.
    pub follow: bool,
    /// The last lines; `None`: all.
    pub tail: Option<u32>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogError {
    #[error("there is no such output")]
    Unknown,
    #[error("rejected by the cluster: {0}")]
    Refused(String),
    #[error("the cluster is unavailable: {0}")]
    Unavailable(String),
}

/// The pod whose output explains most: one that fails goes before one that starts, and that before one that serves.
pub fn most_telling(pods: &[Pod]) -> Option<&Pod> {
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

type Opening = ClusterFuture<'static, Result<LogStream, LogError>>;

struct LogRequest {
    opening: Opening,
    stream: oneshot::Sender<Result<mpsc::Receiver<Bytes>, LogError>>,
}

/// Reads the streams that [`LogReader`] requests.
pub struct LogStreamer(mpsc::Receiver<LogRequest>);

pub fn channel() -> (LogReader, LogStreamer) {
    let (sender, wanted) = mpsc::channel(STREAMS_MAX);
    (LogReader(sender), LogStreamer(wanted))
}

impl LogReader {
    /// Streams what `opening` opens. Dropping the receiver ends the stream.
    pub async fn read(
        &self,
        opening: impl Future<Output = Result<LogStream, LogError>> + Send + 'static,
    ) -> Result<mpsc::Receiver<Bytes>, LogError> {
        let busy = || LogError::Unavailable(format!("{STREAMS_MAX} logs are being read already"));
        let (stream, answer) = oneshot::channel();
        self.0.try_send(LogRequest { opening: Box::pin(opening), stream }).map_err(|_full| busy())?;
        answer.await.unwrap_or_else(|_refused| Err(busy()))
    }
}

impl LogStreamer {
    pub async fn run(mut self, mut end: drain::Watch) {
        let mut streams = JoinSet::new();
        loop {
            tokio::select! {
                biased; // the end first
                () = end.signaled() => break,
                Some(_ended) = streams.join_next() => {}
                Some(wanted) = self.0.recv() => {
                    // A dropped request reports to its caller that there are too many streams.
                    if streams.len() < STREAMS_MAX {
                        streams.spawn(stream(wanted));
                    }
                }
                else => break,
            }
        }
        streams.shutdown().await;
    }
}

async fn stream(LogRequest { opening, mut stream }: LogRequest) {
    let found = tokio::select! {
        biased; // a caller that has left must not keep a stream
        () = stream.closed() => return,
        found = opening => found,
    };
    let mut chunks = match found {
        Ok(chunks) => chunks,
        Err(error) => {
            let _gone = stream.send(Err(error)).is_err();
            return;
        }
    };
    let (sender, receiver) = mpsc::channel(CHUNKS);
    if stream.send(Ok(receiver)).is_err() {
        return;
    }
    loop {
        tokio::select! {
            () = sender.closed() => return,
            chunk = chunks.next() => match chunk {
                Some(chunk) => if sender.send(chunk).await.is_err() { return },
                None => return,
            },
        }
    }
}
