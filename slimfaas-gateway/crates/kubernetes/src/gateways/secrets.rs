//! Creates and shares the peer key and the admin token, each in a Secret.
//!
//! The API server creates an object of one name only once: of several gateways that start together
//! one succeeds, and the others read its value. A chart could not do this, since Argo CD would
//! render another random value in each sync.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;
use kube::{Api, Error};
use slimfaas_kube_objects::client::CONFLICT;
use slimfaas_kube_objects::rbac::MissingPermissions;
use slimfaas_platform::drain;
use slimfaas_platform::workers::send_if_changed;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Poll interval for changes of the Secret.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// Retry delay after a failure.
const RETRY_AFTER: Duration = Duration::from_secs(3);

type InvalidValue = Box<dyn std::error::Error + Send + Sync>;

/// Parses the text of the Secret, and passes a valid value on.
type PublishValue = Box<dyn Fn(&str) -> Result<(), InvalidValue> + Send + Sync>;

/// A Secret that the gateways create. Names are fixed, since a namespace has one installation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum GatewaySecret {
    /// The entry `key` of `slimfaas-peer`. If the Secret is deleted, it gets the same key again, so
    /// that the connections between gateways continue.
    PeerKey,
    /// The entry `token` of `slimfaas-admin`. Deleting the Secret replaces the token, and removing
    /// the entry revokes it.
    AdminToken,
}

impl GatewaySecret {
    /// Returns the name of the Secret.
    pub fn name(self) -> &'static str {
        match self {
            Self::PeerKey => "slimfaas-peer",
            Self::AdminToken => "slimfaas-admin",
        }
    }

    fn entry(self) -> &'static str {
        match self {
            Self::PeerKey => "key",
            Self::AdminToken => "token",
        }
    }

    /// Returns the entry, or the empty string if it is missing or not text.
    fn text_of(self, secret: Secret) -> String {
        let mut data = secret.data.unwrap_or_default();
        let ByteString(bytes) = data.remove(self.entry()).unwrap_or_default();
        String::from_utf8(bytes).unwrap_or_default()
    }

    fn with_text(self, text: &str) -> Secret {
        let data = BTreeMap::from([(self.entry().to_owned(), ByteString(text.into()))]);
        Secret {
            metadata: ObjectMeta {
                name: Some(self.name().to_owned()),
                ..ObjectMeta::default()
            },
            data: Some(data),
            ..Secret::default()
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum SharedSecretError {
    #[error("no response from the API server in {} s", RESPONSE_TIMEOUT.as_secs())]
    Timeout,
    #[error("rejected by the API server: {0}")]
    Api(#[from] Error),
    #[error("invalid entry: {0}; delete the Secret, and the gateways create it again")]
    Invalid(#[from] InvalidValue),
}

pub(crate) struct SharedSecret {
    secret: GatewaySecret,
    generate: fn() -> String,
    /// The last valid text.
    text: Option<String>,
    publish: PublishValue,
}

impl SharedSecret {
    pub(crate) fn new<V, E>(
        secret: GatewaySecret,
        generate: fn() -> String,
        parse: fn(&str) -> Result<V, E>,
        value: watch::Sender<Arc<V>>,
    ) -> Self
    where
        V: PartialEq + Send + Sync + 'static,
        E: Into<InvalidValue> + 'static,
    {
        let publish: PublishValue = Box::new(move |text| {
            let parsed = parse(text).map_err(Into::into)?;
            send_if_changed(&value, Arc::new(parsed));
            Ok(())
        });
        Self {
            secret,
            generate,
            text: None,
            publish,
        }
    }

    /// Keeps the value up to date until the drain. If the Secret cannot be read or parsed, the last
    /// value stays in use.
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
            let pause = match response.unwrap_or(Err(SharedSecretError::Timeout)) {
                Ok(()) => {
                    last_error = None;
                    POLL_INTERVAL
                }
                // The guard logs an RBAC denial, together with the missing rule.
                Err(SharedSecretError::Api(error)) if permissions.report_if_denied(&error) => {
                    RETRY_AFTER
                }
                Err(error) => {
                    let error = error.to_string();
                    if last_error.as_ref() != Some(&error) {
                        tracing::warn!(
                            error,
                            secret = self.secret.name(),
                            entry = self.secret.entry(),
                            "failed to read the Secret; will retry"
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

    async fn refresh(&mut self, api: &Api<Secret>) -> Result<(), SharedSecretError> {
        let text = self.read_or_create(api).await?;
        (self.publish)(&text)?;
        self.text = Some(text);
        Ok(())
    }

    async fn read_or_create(&self, api: &Api<Secret>) -> Result<String, Error> {
        let secret = self.secret;
        loop {
            if let Some(object) = api.get_opt(secret.name()).await? {
                return Ok(secret.text_of(object));
            }

            let text = match &self.text {
                Some(text) if secret == GatewaySecret::PeerKey => text.clone(),
                _ => (self.generate)(),
            };
            let object = secret.with_text(&text);
            match api.create(&PostParams::default(), &object).await {
                Ok(_) => {
                    tracing::info!(secret = secret.name(), "created the Secret");
                    return Ok(text);
                }
                // Another gateway was faster.
                Err(Error::Api(status)) if status.code == CONFLICT => {}
                Err(error) => return Err(error),
            }
        }
    }
}
