//! Tells the gateways which pods are frozen, and asks which ones may be.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use slimfaas_model::freeze::{FreezeAnswer, PodReport};
use slimfaas_peer::{CallKind, PeerClient};
use slimfaas_runtime::clock::{self, Instant};
use slimfaas_runtime::net;
use tokio::sync::watch;

use super::{FreezerChannels, Uids};

/// Interval between reports while nothing changes.
const PERIOD: Duration = Duration::from_secs(2);
/// Minimum interval between reports.
const SPACING: Duration = Duration::from_millis(50);
const DEADLINE: Duration = Duration::from_secs(2);
/// Time for which the last response stays valid. Requests thaw pods without a gateway, so replacing a gateway need not
/// thaw all frozen pods.
const RESPONSE_TTL: Duration = Duration::from_secs(600);

/// Reports to the gateways until the freezer stops. `address` is the host and port of their peer port.
pub(crate) async fn report_to_gateways(address: String, client: PeerClient, channels: FreezerChannels) {
    let FreezerChannels { mut reports, allowed } = channels;
    let mut answered: Option<Instant> = None;
    loop {
        let pods = Arc::clone(&reports.borrow_and_update());
        let answer = if pods.is_empty() { Some(BTreeSet::new()) } else { ask(&address, &client, &pods).await };
        let now = clock::now();
        match answer {
            Some(answer) => {
                answered = Some(now);
                allow(&allowed, answer);
            }
            None if answered.is_none_or(|at| now - at > RESPONSE_TTL) => allow(&allowed, BTreeSet::new()),
            None => {}
        }
        tokio::time::sleep(SPACING).await;
        // Without pods there is nothing to ask.
        let period = if pods.is_empty() { None } else { Some(clock::now() + PERIOD) };
        tokio::select! {
            changed = reports.changed() => if changed.is_err() { return },
            () = clock::until(period) => {}
        }
    }
}

fn allow(allowed: &watch::Sender<Uids>, pods: BTreeSet<Arc<str>>) {
    allowed.send_if_modified(|known| {
        let has_changed = **known != pods;
        if has_changed {
            *known = Arc::new(pods);
        }
        has_changed
    });
}

/// Returns the pods that every responding gateway allows to be frozen, or `None` if no gateway responds.
async fn ask(address: &str, client: &PeerClient, pods: &[(Arc<str>, PodReport)]) -> Option<BTreeSet<Arc<str>>> {
    let reports: Vec<&PodReport> = pods.iter().map(|(_, report)| report).collect();
    let request = Bytes::from(serde_json::to_vec(&reports).ok()?);
    let gateways: Vec<SocketAddr> = net::resolve_all(address).await.ok()?.into_iter().collect();
    let deadline = clock::now() + DEADLINE;
    let calls = gateways.into_iter().map(|gateway| client.call(gateway, CallKind::Freeze, request.clone(), deadline));
    let answers = join_all(calls).await.into_iter().flatten();
    let answers: Vec<FreezeAnswer> = answers.filter_map(|answer| serde_json::from_slice(&answer).ok()).collect();
    if answers.is_empty() {
        return None;
    }
    let is_allowed = |index: usize| answers.iter().all(|answer| answer.get(index) == Some(&true));
    Some(pods.iter().enumerate().filter(|(index, _)| is_allowed(*index)).map(|(_, (uid, _))| Arc::clone(uid)).collect())
}
