//! Finishes the upload of a synchronous call whose function responds first, and reads the body
//! afterwards.
//!
//! The client gets the response at once. The call keeps its slot, and counts as running, until the
//! upload ends.

use std::rc::Rc;

use hyper::rt::Executor as _;

use super::outcome::RequestOutcome;
use crate::client::streams::Stream;
use crate::upstream::response::FunctionBody;
use crate::upstream::slot::Slot;

/// Sends the rest of the request within the function's timeout, and then ends the call.
async fn finish_upload(body: FunctionBody, slot: Slot, outcome: RequestOutcome) {
    let function = outcome
        .function
        .as_ref()
        .expect("a forwarded call has a function");
    let timeout = function.spec.sync_calls.http_timeout;

    match tokio::time::timeout(timeout, body.finish_upload()).await {
        Ok(Ok(())) => {}
        // Many clients stop sending once they have a response.
        Ok(Err(error)) => {
            tracing::debug!(
                function = %function.id,
                %error,
                "upload ended after an early response"
            );
        }
        Err(_elapsed) if outcome.is_line_due("upload-timeout") => {
            tracing::warn!(
                function = %function.id,
                ?timeout,
                "upload timed out after an early response; the body is truncated"
            );
        }
        Err(_elapsed) => {}
    }

    // The client already has its response, so the call is complete even if the upload failed.
    drop(slot);
    outcome.complete();
}

/// Runs [`finish_upload`] in a task, since hyper drops a response after its last byte. The client
/// may begin further requests meanwhile, so the task is admitted like an HTTP/2 request.
#[cold]
pub(crate) fn spawn_upload(body: FunctionBody, slot: Slot, outcome: RequestOutcome) {
    let connection = Rc::clone(&outcome.connection);
    let stream = Rc::<Stream>::default();
    let executor = connection.core.streams.clone();

    executor.expect(&stream);
    executor.execute(async move {
        if connection.admit(Some(&*stream)).is_ok() {
            finish_upload(body, slot, outcome).await;
        } else {
            if outcome.is_line_due("upload-refused") {
                tracing::warn!(
                    peer = %connection.peer,
                    "connection limit reached; truncated the body of an answered call"
                );
            }
            outcome.complete();
        }
    });
}
