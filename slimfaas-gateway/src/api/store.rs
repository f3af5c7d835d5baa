//! `/store/status` and `/store/backup`, for administrators without access to the pod. Operations
//! that change the store have no route.

use std::io::{self, Write};

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header, request};
use slimfaas_model::caller::Access;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_store::StoreAdmin;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::{Api, json, text};
use crate::store_admin::{IDLE_TIMEOUT, store_status};

/// Accepts only the token itself, which the dashboard's port removes: a page must not be able to
/// read a backup.
pub(super) fn authorize<'a>(
    api: &'a Api,
    head: &request::Parts,
) -> Result<&'a StoreAdmin, Rejection> {
    let is_administrator = api.tokens.access_by_token(&head.headers) == Access::Administrator;
    api.store_admin
        .as_ref()
        .filter(|_| is_administrator)
        .ok_or(Rejection::NotFound)
}

pub(super) async fn status(admin: &StoreAdmin) -> Result<Response<Body>, Rejection> {
    let status = admin
        .spawn(StoreAdmin::status)
        .await
        .map_err(|_stopped| Rejection::QueueUnavailable)?;
    Ok(json(&store_status(&status)))
}

pub(super) async fn backup(admin: &StoreAdmin) -> Result<Response<Body>, Rejection> {
    let backup = match admin
        .spawn(StoreAdmin::backup)
        .await
        .map_err(|_stopped| Rejection::QueueUnavailable)?
    {
        Ok(backup) => backup,
        Err(error) => {
            let problem = serde_json::json!({ "status": 503, "title": "Backup failed", "detail": error.to_string() });
            return Ok(text(
                StatusCode::SERVICE_UNAVAILABLE,
                "application/problem+json",
                problem.to_string(),
            ));
        }
    };
    let (chunks, body) = mpsc::channel(1);
    admin.spawn(move |_| backup.write_to(ChunkWriter(chunks)));
    let mut response = Response::new(Body::chunks(body));
    for (name, value) in [
        (header::CONTENT_TYPE, "application/octet-stream"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    Ok(response)
}

/// Writes a response body from a blocking thread.
struct ChunkWriter(mpsc::Sender<Bytes>);

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = Handle::current().block_on(
            self.0
                .send_timeout(Bytes::copy_from_slice(bytes), IDLE_TIMEOUT),
        );
        sent.map(|()| bytes.len()).map_err(io::Error::other)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
