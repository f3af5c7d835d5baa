//! `/store/status` and `/store/backup`, for administrators without access to the pod. Operations
//! that change the store have no route.

use std::io::{self, Write};

use bytes::Bytes;
use http::{Response, StatusCode, header, request};
use slimfaas_model::access::caller::Access;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_store::StoreAdmin;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::message::{OCTET_STREAM, json, ok, problem, set_header};
use super::state::Api;
use crate::store_admin::{IDLE_TIMEOUT, store_status};

/// Accepts only the token itself, which the dashboard's port removes: a page must not be able to
/// read a backup.
pub(super) fn authorize<'a>(
    api: &'a Api,
    head: &request::Parts,
) -> Result<&'a StoreAdmin, Rejection> {
    if api.tokens.access_by_token(&head.headers) != Access::Administrator {
        return Err(Rejection::NotFound);
    }
    api.store_admin.as_ref().ok_or(Rejection::NoStore)
}

pub(super) async fn status(admin: &StoreAdmin) -> Result<Response<Body>, Rejection> {
    let status = admin
        .spawn(StoreAdmin::status)
        .await
        .map_err(|_stopped| Rejection::QueueUnavailable)?;
    Ok(json(&store_status(&status)))
}

pub(super) async fn backup(admin: &StoreAdmin) -> Result<Response<Body>, Rejection> {
    let backup = match admin.spawn(StoreAdmin::backup).await {
        Ok(Ok(backup)) => backup,
        Ok(Err(error)) => return Ok(backup_failure(error.to_string())),
        Err(_stopped) => return Err(Rejection::QueueUnavailable),
    };

    let (sender, chunks) = mpsc::channel(1);
    admin.spawn(move |_| backup.write_to(ChunkWriter(sender)));

    let mut response = ok(OCTET_STREAM, Body::chunks(chunks));
    set_header(&mut response, header::CACHE_CONTROL, "no-store");
    Ok(response)
}

fn backup_failure(detail: String) -> Response<Body> {
    problem(StatusCode::SERVICE_UNAVAILABLE, "Backup failed", detail)
}

/// Writes a response body from a blocking thread.
struct ChunkWriter(mpsc::Sender<Bytes>);

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = Bytes::copy_from_slice(bytes);
        Handle::current()
            .block_on(self.0.send_timeout(chunk, IDLE_TIMEOUT))
            .map_err(io::Error::other)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
