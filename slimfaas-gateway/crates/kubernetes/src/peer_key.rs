//! Creates and shares the peer key in a Secret.
//!
//! The API server creates an object of one name only once: of several gateways that start together
//! one succeeds, and the others read its key.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{Api, PostParams};
use kube::{Client, Error};
use slimfaas_peer::key::{self, KeyError, Keys};
use slimfaas_platform::drain;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::rbac::MissingPermissions;

/// Name of the Secret. It is fixed, since the gateways of one namespace form one cluster.
const NAME: &str = "slimfaas-peer";
const ENTRY: &str = "key";

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Poll interval for changes of the Secret.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// Retry delay after a failure, or while there is no key.
const RETRY_AFTER: Duration = Duration::from_secs(3);

#[derive(Debug, thiserror::Error)]
enum PeerSecretError {
    #[error("no response from the API server in {} s", RESPONSE_TIMEOUT.as_secs())]
    Timeout,
    #[error("rejected by the API server: {0}")]
    Api(#[from] Error),
    #[error(
        "the entry `{ENTRY}` is missing or not text: delete the Secret, and the gateways create a new one"
    )]
    NoEntry,
    #[error("invalid entry `{ENTRY}`: {0}")]
    Key(#[from] KeyError),
}

/// Keeps `keys` up to date until the drain. If the Secret becomes invalid, the last keys stay in
/// use.
pub(crate) async fn share(
    client: Client,
    namespace: String,
    permissions: MissingPermissions,
    keys: watch::Sender<Arc<Keys>>,
    mut end: drain::Watch,
) {
    let api: Api<Secret> = Api::namespaced(client, &namespace);
    // If the Secret is deleted, the same key is written again and connections between gateways
    // continue.
    let mut text = key::generate();
    let mut reported = String::new();
    loop {
        let found = timeout(RESPONSE_TIMEOUT, read_or_create(&api, &mut text)).await;
        let pause = match found.unwrap_or(Err(PeerSecretError::Timeout)) {
            Ok(found) => {
                reported.clear();
                let found = Arc::new(found);
                keys.send_if_modified(|known| {
                    std::mem::replace(known, Arc::clone(&found)) != found
                });
                POLL_INTERVAL
            }
            Err(PeerSecretError::Api(error)) if permissions.explain(&error) => RETRY_AFTER,
            Err(error) => {
                let error = error.to_string();
                if error != reported {
                    tracing::warn!(
                        error,
                        secret = NAME,
                        "failed to read the peer key; will retry"
                    );
                    reported = error;
                }
                RETRY_AFTER
            }
        };
        tokio::select! {
            biased;
            () = end.signaled() => return,
            () = sleep(pause) => {}
        }
    }
}

/// Reads the keys from the Secret; if it does not exist, creates it with `text`. Sets `text` to the
/// Secret's content.
async fn read_or_create(api: &Api<Secret>, text: &mut String) -> Result<Keys, PeerSecretError> {
    loop {
        if let Some(secret) = api.get_opt(NAME).await? {
            let entry = secret.data.and_then(|mut data| data.remove(ENTRY));
            let found = entry
                .and_then(|entry| String::from_utf8(entry.0).ok())
                .ok_or(PeerSecretError::NoEntry)?;
            let keys = Keys::parse(&found)?;
            *text = found;
            return Ok(keys);
        }
        let secret = Secret {
            metadata: ObjectMeta {
                name: Some(NAME.to_owned()),
                ..ObjectMeta::default()
            },
            data: Some(BTreeMap::from([(
                ENTRY.to_owned(),
                ByteString(text.clone().into_bytes()),
            )])),
            ..Secret::default()
        };
        match api.create(&PostParams::default(), &secret).await {
            Ok(_) => {
                tracing::info!(secret = NAME, "created the Secret with the peer key");
                return Ok(Keys::parse(text)?);
            }
            // Another gateway was faster.
            Err(Error::Api(status)) if status.code == 409 => {}
            Err(error) => return Err(error.into()),
        }
    }
}
