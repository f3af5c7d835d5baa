//! Keeps the [`StoreRecord`] in the annotations of a Lease. The Lease has no owner, so it outlives
//! the StatefulSet as the volumes do.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use kube::api::PostParams;
use kube::{Api, Error, ResourceExt};
use slimfaas_kube_objects::rbac::MissingPermissions;
use slimfaas_model::net::peer::{DesiredNodes, RecordedStore, StoreRecord};
use slimfaas_platform::drain;
use slimfaas_platform::workers::changed_or_pending;
use slimfaas_platform::workers::replace_if_changed;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Annotation with the cluster id, in hexadecimal.
const CLUSTER: &str = "slimfaas/cluster-id";

/// Annotation with the names of the voters, separated by commas.
const VOTERS: &str = "slimfaas/voters";

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Returns whether gateways write this annotation to record their store.
pub fn is_store_annotation(key: &str) -> bool {
    matches!(key, CLUSTER | VOTERS)
}

pub(crate) struct StoreLease {
    pub(crate) api: Api<Lease>,
    pub(crate) name: String,
    /// The record to write; `None` unless this gateway leads the store.
    pub(crate) led: watch::Receiver<Option<StoreRecord>>,
    /// Receives the record that was read.
    pub(crate) desired: watch::Sender<DesiredNodes>,
}

impl StoreLease {
    /// Reconciles the Lease until the drain.
    pub(crate) async fn run(mut self, permissions: MissingPermissions, mut end: drain::Watch) {
        let mut last_failure = None;
        loop {
            let failure = self.attempt(&permissions).await;
            if let Some(error) = &failure
                && failure != last_failure
            {
                tracing::warn!(
                    %error,
                    lease = self.name,
                    "failed to read or write the store's record; will retry"
                );
            }
            last_failure = failure;

            tokio::select! {
                biased;
                () = end.signaled() => return,
                () = changed_or_pending(&mut self.led) => {}
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Reconciles once, and returns the message to log if that fails.
    async fn attempt(&self, permissions: &MissingPermissions) -> Option<String> {
        match timeout(RESPONSE_TIMEOUT, self.reconcile()).await {
            Ok(Ok(())) => None,
            Ok(Err(error)) if permissions.report_if_denied(&error) => {
                // A Role without this Lease disables the safeguard, not the store.
                if self.desired.borrow().store == RecordedStore::Unknown {
                    self.publish(None);
                }
                None
            }
            Ok(Err(error)) => Some(error.to_string()),
            Err(_elapsed) => Some("no response from the API server".to_owned()),
        }
    }

    async fn reconcile(&self) -> Result<(), Error> {
        let lease = self.api.get_opt(&self.name).await?.unwrap_or_default();
        let recorded = parse(&lease);
        let led = self.led.borrow().clone();
        self.publish(recorded.clone());

        match led {
            Some(record) if Some(&record) != recorded.as_ref() => self.write(lease, record).await,
            _ => Ok(()),
        }
    }

    async fn write(&self, mut lease: Lease, record: StoreRecord) -> Result<(), Error> {
        lease.metadata.name = Some(self.name.clone());
        let annotations = lease.annotations_mut();
        annotations.insert(CLUSTER.to_owned(), format!("{:016x}", record.cluster));
        annotations.insert(VOTERS.to_owned(), Vec::from_iter(record.voters).join(","));

        if lease.metadata.resource_version.is_some() {
            self.api
                .replace(&self.name, &PostParams::default(), &lease)
                .await?;
        } else {
            self.api.create(&PostParams::default(), &lease).await?;
        }
        Ok(())
    }

    fn publish(&self, record: Option<StoreRecord>) {
        let store = record.map_or(RecordedStore::Absent, RecordedStore::Found);
        self.desired
            .send_if_modified(|desired| replace_if_changed(&mut desired.store, store));
    }
}

fn parse(lease: &Lease) -> Option<StoreRecord> {
    let annotations = lease.annotations();
    Some(StoreRecord {
        cluster: u64::from_str_radix(annotations.get(CLUSTER)?, 16).ok()?,
        voters: annotations
            .get(VOTERS)?
            .split(',')
            .map(str::to_owned)
            .collect(),
    })
}
