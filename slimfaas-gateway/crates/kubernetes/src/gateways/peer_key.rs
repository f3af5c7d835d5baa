//! Creates and shares the peer key in a Secret.
//!
//! The API server creates an object of one name only once: of several gateways that start together
//! one succeeds, and the others read its key.
//!
//! The gateway supplies the format of the key, so that the node agent, which also uses this crate,
//! needs none of its cryptography.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Error;
use kube::api::PostParams;
use slimfaas_kube_objects::api::Api;
use slimfaas_kube_objects::client::CONFLICT;
use slimfaas_kube_objects::rbac::MissingPermissions;
use slimfaas_platform::drain;
use slimfaas_platform::workers::send_if_changed;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Name of the Secret. It is fixed, since the gateways of one namespace form one cluster.
const SECRET_NAME: &str = "slimfaas-peer";
const ENTRY: &str = "key";

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Poll interval for changes of the Secret.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// Retry delay after a failure, or while there is no key.
const RETRY_AFTER: Duration = Duration::from_secs(3);

type InvalidKey = Box<dyn std::error::Error + Send + Sync>;

/// Parses the text of the Secret, and passes valid keys on.
type PublishKeys = Box<dyn Fn(&str) -> Result<(), InvalidKey> + Send + Sync>;

#[derive(Debug, thiserror::Error)]
enum PeerSecretError {
    #[error("no response from the API server in {} s", RESPONSE_TIMEOUT.as_secs())]
    Timeout,
    #[error("rejected by the API server: {0}")]
    Api(#[from] Error),
    #[error(
        "the entry `{ENTRY}` is missing or not text: delete the Secret, and the gateways create a \
         new one"
    )]
    NoEntry,
    #[error("invalid entry `{ENTRY}`: {0}")]
    Key(#[from] InvalidKey),
}

pub(crate) struct SharedKey {
    /// The last valid text. If the Secret is deleted, it is written again, so that the connections
    /// between gateways continue.
    text: String,
    publish: PublishKeys,
}

impl SharedKey {
    pub(crate) fn new<K, E>(
        text: String,
        parse: fn(&str) -> Result<K, E>,
        keys: watch::Sender<Arc<K>>,
    ) -> Self
    where
        K: PartialEq + Send + Sync + 'static,
        E: Into<InvalidKey> + 'static,
    {
        let publish: PublishKeys = Box::new(move |text| {
            let parsed = parse(text).map_err(Into::into)?;
            send_if_changed(&keys, Arc::new(parsed));
            Ok(())
        });
        Self { text, publish }
    }

    /// Keeps the keys up to date until the drain. If the Secret becomes invalid, the last keys stay
    /// in use.
    pub(crate) async fn run(
        mut self,
        api: Api<Secret>,
        permissions: MissingPermissions,
        mut end: drain::Watch,
    ) {
        // An error that persists is logged only once.
        let mut last_error = None;
        loop {
            let response = timeout(RESPONSE_TIMEOUT, self.refresh(&api)).await;
            let pause = match response.unwrap_or(Err(PeerSecretError::Timeout)) {
                Ok(()) => {
                    last_error = None;
                    POLL_INTERVAL
                }
                // The guard logs an RBAC denial, together with the missing rule.
                Err(PeerSecretError::Api(error)) if permissions.report_if_denied(&error) => {
                    RETRY_AFTER
                }
                Err(error) => {
                    let error = error.to_string();
                    if last_error.as_ref() != Some(&error) {
                        tracing::warn!(
                            error,
                            secret = SECRET_NAME,
                            "failed to read the peer key; will retry"
                        );
                    }
                    last_error = Some(error);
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

    async fn refresh(&mut self, api: &Api<Secret>) -> Result<(), PeerSecretError> {
        let text = read_or_create(api, &self.text).await?;
        (self.publish)(&text)?;
        self.text = text;
        Ok(())
    }
}

/// Returns the text of the Secret; if it does not exist, creates it with `text`.
async fn read_or_create(api: &Api<Secret>, text: &str) -> Result<String, PeerSecretError> {
    loop {
        if let Some(secret) = api.get_opt(SECRET_NAME).await? {
            return text_of(secret).ok_or(PeerSecretError::NoEntry);
        }

        match api.create(&PostParams::default(), &secret_with(text)).await {
            Ok(_) => {
                tracing::info!(secret = SECRET_NAME, "created the Secret with the peer key");
                return Ok(text.to_owned());
            }
            // Another gateway was faster.
            Err(Error::Api(status)) if status.code == CONFLICT => {}
            Err(error) => return Err(error.into()),
        }
    }
}

fn text_of(secret: Secret) -> Option<String> {
    let ByteString(bytes) = secret.data?.remove(ENTRY)?;
    String::from_utf8(bytes).ok()
}

fn secret_with(text: &str) -> Secret {
    let data = BTreeMap::from([(ENTRY.to_owned(), ByteString(text.into()))]);
    Secret {
        metadata: ObjectMeta {
            name: Some(SECRET_NAME.to_owned()),
            ..ObjectMeta::default()
        },
        data: Some(data),
        ..Secret::default()
    }
}
