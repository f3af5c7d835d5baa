//! Generation and rotation of the tag keys.

use std::time::Duration;

use rand::RngExt as _;
use rand::rand_core::UnwrapErr;
use rand::rngs::SysRng;
use slimfaas_kube_objects::client::ConnectError;

use crate::api_server::{NodeApi, NodeApiError};
use crate::observed::secrets::Keyring;

/// Returns a key or salt from the operating system's random number generator.
pub(crate) fn random_key() -> u128 {
    UnwrapErr(SysRng).random()
}

/// A key rotation stopped before its end. All nodes still accept each other's tags.
#[derive(Debug, thiserror::Error)]
pub enum RotationError {
    /// The Kubernetes client could not be configured.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The Secret could not be read or updated.
    #[error(transparent)]
    Api(#[from] NodeApiError),
    /// The Secret lacks a valid salt or current key.
    #[error("the Secret slimfaas-agent is invalid; wait until a running agent has repaired it")]
    Invalid,
}

/// Replaces the tag key of the agents in `namespace`, or completes an interrupted rotation. Each
/// update of the Secret must reach all agents within `step`.
///
/// # Errors
/// Fails if the Secret is invalid, cannot be accessed, or is changed by another writer.
pub async fn rotate_key(namespace: &str, step: Duration) -> Result<(), RotationError> {
    let api = NodeApi::connect(namespace).await?;
    loop {
        let secret = api.read_secret().await?;
        let keyring = Keyring::read(&secret).ok_or(RotationError::Invalid)?;

        // Between the read and the conditional write, so that concurrent rotations cannot shorten a
        // step.
        if keyring.is_rotating() {
            tracing::info!(
                seconds = step.as_secs(),
                "waiting for all agents to receive the keys"
            );
            tokio::time::sleep(step).await;
        }

        let keyring = keyring.advance(random_key);
        api.write_secret(&keyring.write(secret)).await?;
        if !keyring.is_rotating() {
            return Ok(());
        }
    }
}
