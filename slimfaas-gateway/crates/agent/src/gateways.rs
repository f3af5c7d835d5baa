//! Reports guards, denials, connections and frozen pods to the gateways, and collects their
//! permissions to freeze.
//!
//! Gateways are untrusted. The agent opens every connection and sets its pace, each gateway has a
//! task of its own, and a report covers only the namespaces of that gateway's authority. No message
//! is on the path of a thaw.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::join_all;
use http::{Request, StatusCode, header};
use http_body_util::Full;
use parking_lot::Mutex;
use slimfaas_model::address::Address;
use slimfaas_model::agent::{
    Denial, GuardReport, NodeReport, PodConnections, REPORT_PATH, ReportReply,
};
use slimfaas_model::freeze::PodReport;
use slimfaas_model::spec::UpstreamProtocol;
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::net;
use slimfaas_platform::net::client;
use tokio::io::AsyncReadExt as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::freezer::FreezerChannels;
use super::policy::{KnownGateway, NodeFacts};

/// Interval between reports while no pod's freezer state changes.
const PERIOD: Duration = Duration::from_secs(2);
/// Interval between reports without pods, which are most reports in a large cluster.
const IDLE_PERIOD: Duration = Duration::from_secs(8);
/// Interval between reports while a closing waits for them.
const CLOSING_PERIOD: Duration = Duration::from_millis(250);
/// Time for which connections are still redirected to failing gateways if none of their peers
/// works.
const OUTAGE_GRACE: Duration = Duration::from_secs(15);
/// Minimum interval between reports.
const SPACING: Duration = Duration::from_millis(50);
const RETRY_DELAY: Duration = Duration::from_millis(500);
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Consecutive failures that are logged; fewer are part of a gateway's start.
const FAILURES_LOGGED: u64 = 20;
/// Maximum bytes that are read from a gateway in one exchange, including response heads.
const REPLY_BYTES_MAX: u64 = 16 << 10;
/// Maximum number of gateways in a namespace that get reports.
const GATEWAYS_MAX: usize = 16;
/// Maximum number of denials for one function in a report.
const DENIALS_MAX: usize = 8;
/// Lifetime of a permission to freeze. Requests thaw pods without a gateway, so replacing the
/// gateways need not.
const PERMISSION_TTL: Duration = Duration::from_secs(600);

type ExchangeError = Box<dyn Error + Send + Sync>;

impl KnownGateway {
    fn may_see(&self, namespace: &str) -> bool {
        self.authority.contains(namespace)
    }

    fn visible(&self, pods: &[(Arc<str>, PodReport)]) -> Vec<(Arc<str>, PodReport)> {
        pods.iter()
            .filter(|(_, pod)| self.may_see(&pod.namespace))
            .cloned()
            .collect()
    }
}

/// The latest sample of this node's connections and redirects.
#[derive(Default)]
pub(crate) struct NodeTraffic {
    pub(crate) connections: Vec<PodConnections>,
    /// Namespace and id of each slice's closing that is in force.
    pub(crate) closings: Vec<(Arc<str>, u64)>,
}

impl NodeTraffic {
    /// Returns what a gateway must learn at once if it changes: its closings, and the pods that are
    /// in direct use.
    fn urgent(&self, gateway: &KnownGateway) -> (Vec<u64>, Vec<String>) {
        let closings = self
            .closings
            .iter()
            .filter(|(namespace, _)| gateway.may_see(namespace));
        let is_used =
            |pod: &&PodConnections| pod.open > 0 || Duration::from_millis(pod.idle_ms) < PERIOD;
        let used = self
            .connections
            .iter()
            .filter(is_used)
            .filter(|pod| gateway.may_see(&pod.namespace));
        (
            closings.map(|(_, id)| *id).collect(),
            used.map(|pod| pod.pod.clone()).collect(),
        )
    }
}

/// The tasks that report to the gateways. Dropping it aborts them.
pub(crate) struct GatewayLink {
    reporter: Arc<Reporter>,
    _expiry: JoinSet<()>,
}

struct Reporter {
    node: String,
    freezer: FreezerChannels,
    traffic: watch::Sender<NodeTraffic>,
    state: Mutex<ReporterState>,
}

#[derive(Default)]
struct ReporterState {
    guards: Vec<GuardReport>,
    agents: u32,
    recipients: BTreeMap<KnownGateway, ReportRecipient>,
    /// Expiry of the permission to freeze, by pod UID.
    permitted: BTreeMap<Arc<str>, Instant>,
}

#[derive(Default)]
struct ReportRecipient {
    /// Denials for the next report.
    denials: Vec<Denial>,
    /// The gateway's last reply, by pod UID; empty if the exchange failed.
    votes: Vec<(Arc<str>, bool)>,
    /// Time of the first of the consecutive failed exchanges.
    failing_since: Option<Instant>,
    task: JoinSet<()>,
}

impl GatewayLink {
    /// Creates a link without gateways. `freezer` is `None` if this agent freezes no pods.
    pub(crate) fn start(node: String, freezer: Option<FreezerChannels>) -> Self {
        let idle = || FreezerChannels {
            reports: watch::channel(Arc::default()).1,
            allowed: watch::Sender::default(),
        };
        let (freezer, traffic) = (freezer.unwrap_or_else(idle), watch::Sender::default());
        let reporter = Arc::new(Reporter {
            node,
            freezer,
            traffic,
            state: Mutex::default(),
        });
        let mut expiry = JoinSet::new();
        expiry.spawn(Arc::clone(&reporter).expire_permissions());
        Self {
            reporter,
            _expiry: expiry,
        }
    }

    /// Replaces the gateways and the guards. Call it only once the kernel enforces these guards.
    pub(crate) fn publish(
        &self,
        NodeFacts {
            mut gateways,
            guards,
            agents,
        }: NodeFacts,
    ) {
        gateways.sort_unstable();
        let by_namespace = gateways.chunk_by(|one, other| one.namespace == other.namespace);
        let wanted: BTreeSet<&KnownGateway> = by_namespace
            .flat_map(|pods| pods.iter().take(GATEWAYS_MAX))
            .collect();
        let mut state = self.reporter.state.lock();
        (state.guards, state.agents) = (guards, agents);
        state
            .recipients
            .retain(|gateway, _| wanted.contains(gateway));
        for gateway in wanted {
            let recipient = state.recipients.entry(gateway.clone()).or_default();
            if recipient.task.is_empty() {
                recipient
                    .task
                    .spawn(Arc::clone(&self.reporter).run(gateway.clone()));
            }
        }
    }

    /// Replaces the sample of connections and redirects.
    pub(crate) fn publish_traffic(&self, traffic: NodeTraffic) {
        self.reporter.traffic.send_replace(traffic);
    }

    /// Returns the gateways that connections may be redirected to, each with the namespaces of its
    /// authority.
    pub(crate) fn working_gateways(&self) -> BTreeMap<IpAddr, BTreeSet<Arc<str>>> {
        let state = self.reporter.state.lock();
        let healthy = state
            .recipients
            .iter()
            .filter(|(_, recipient)| recipient.failing_since.is_none());
        let served: BTreeSet<_> = healthy.map(|(gateway, _)| &gateway.namespace).collect();
        let working = state.recipients.iter().filter(|(gateway, recipient)| {
            recipient.failing_since.is_none_or(|at| {
                !served.contains(&gateway.namespace) && clock::now() < at + OUTAGE_GRACE
            })
        });
        working
            .map(|(gateway, _)| (gateway.address.ip(), gateway.authority.clone()))
            .collect()
    }

    /// Adds a denial to the next report for each gateway with authority over the function.
    pub(crate) fn deny(&self, new: Denial) {
        let is_same_function =
            |old: &Denial| old.namespace == new.namespace && old.function == new.function;
        let is_same = |old: &Denial| {
            is_same_function(old) && old.caller == new.caller && old.reason == new.reason
        };
        let mut state = self.reporter.state.lock();
        for (_, recipient) in state
            .recipients
            .iter_mut()
            .filter(|(gateway, _)| gateway.may_see(&new.namespace))
        {
            if let Some(old) = recipient.denials.iter_mut().find(|old| is_same(old)) {
                old.count = old.count.saturating_add(new.count);
            } else if recipient
                .denials
                .iter()
                .filter(|old| is_same_function(old))
                .count()
                < DENIALS_MAX
            {
                recipient.denials.push(new.clone());
            }
        }
    }

    /// Stops reporting, and tells the gateways to identify this node's pods by address from now on.
    pub(crate) async fn leave(&self) {
        let recipients = std::mem::take(&mut self.reporter.state.lock().recipients);
        let addresses: Vec<SocketAddr> = recipients
            .into_keys()
            .map(|gateway| gateway.address)
            .collect();
        let report = NodeReport {
            node: self.reporter.node.clone(),
            is_leaving: true,
            ..NodeReport::default()
        };
        let _best_effort = join_all(
            addresses
                .into_iter()
                .map(|address| exchange(address, &report)),
        )
        .await;
    }
}

impl Drop for GatewayLink {
    fn drop(&mut self) {
        // The tasks keep the reporter alive.
        self.reporter.state.lock().recipients.clear();
    }
}

impl Reporter {
    /// Reports to one gateway until the task is aborted.
    async fn run(self: Arc<Self>, gateway: KnownGateway) {
        let (mut freezable, mut traffic) = (self.freezer.reports.clone(), self.traffic.subscribe());
        let (mut failures, mut heartbeat) = (0, clock::now());
        loop {
            let pods = gateway.visible(&freezable.borrow());
            let urgent = traffic.borrow().urgent(&gateway);
            let report = self.take_report(&gateway, &pods);
            let is_empty = report
                == NodeReport {
                    node: self.node.clone(),
                    agents: report.agents,
                    ..NodeReport::default()
                };
            if !is_empty || clock::now() >= heartbeat {
                let reply = exchange(gateway.address, &report).await;
                self.record_votes(&gateway, &pods, reply.as_ref().ok());
                if let Err(error) = reply {
                    failures += 1;
                    if failures == FAILURES_LOGGED {
                        tracing::warn!(%error, namespace = %gateway.namespace, pod = %gateway.name,
                            "failed to report to a gateway; will retry (check NetworkPolicies and its node's agent)");
                    }
                    sleep(RETRY_DELAY).await;
                    continue;
                }
                (failures, heartbeat) = (0, clock::now() + IDLE_PERIOD);
            }
            sleep(SPACING).await;
            let changed = async {
                let has_freezer = freezable
                    .wait_for(|all| gateway.visible(all) != pods)
                    .await
                    .is_ok();
                if !has_freezer {
                    std::future::pending::<()>().await;
                }
            };
            tokio::select! {
                biased; // each leads to a report
                () = changed => {}
                _changed = traffic.wait_for(|traffic| traffic.urgent(&gateway) != urgent).map(drop) => {}
                () = sleep(if urgent.0.is_empty() { PERIOD } else { CLOSING_PERIOD }) => {}
            }
        }
    }

    fn take_report(&self, gateway: &KnownGateway, pods: &[(Arc<str>, PodReport)]) -> NodeReport {
        let (mut state, traffic) = (self.state.lock(), self.traffic.borrow());
        let denials = state
            .recipients
            .get_mut(gateway)
            .map(|recipient| std::mem::take(&mut recipient.denials));
        NodeReport {
            node: self.node.clone(),
            is_leaving: false,
            guards: state
                .guards
                .iter()
                .filter(|guard| gateway.may_see(&guard.namespace))
                .cloned()
                .collect(),
            freezable: pods.iter().map(|(_, pod)| pod.clone()).collect(),
            denials: denials.unwrap_or_default(),
            connections: traffic
                .connections
                .iter()
                .filter(|pod| gateway.may_see(&pod.namespace))
                .cloned()
                .collect(),
            closings: traffic.urgent(gateway).0,
            agents: state.agents,
        }
    }

    fn record_votes(
        &self,
        gateway: &KnownGateway,
        pods: &[(Arc<str>, PodReport)],
        reply: Option<&ReportReply>,
    ) {
        let votes = pods
            .iter()
            .zip(reply.into_iter().flat_map(|reply| &reply.may_freeze));
        if let Some(recipient) = self.state.lock().recipients.get_mut(gateway) {
            recipient.failing_since = reply
                .is_none()
                .then(|| recipient.failing_since.unwrap_or_else(clock::now));
            recipient.votes = votes
                .filter_map(|((uid, _), vote)| Some((Arc::clone(uid), (*vote)?)))
                .collect();
        }
        self.update_freezer();
    }

    async fn expire_permissions(self: Arc<Self>) {
        loop {
            sleep(IDLE_PERIOD).await;
            self.update_freezer();
        }
    }

    fn update_freezer(&self) {
        let permitted = Arc::new(self.state.lock().tally(clock::now()));
        if *self.freezer.allowed.borrow() != permitted {
            self.freezer.allowed.send_replace(permitted);
        }
    }
}

impl ReporterState {
    /// Returns the UIDs of the pods that one gateway has recently permitted to freeze, and that
    /// none needs.
    fn tally(&mut self, now: Instant) -> BTreeSet<Arc<str>> {
        let votes = self
            .recipients
            .values()
            .flat_map(|recipient| &recipient.votes);
        self.permitted.extend(
            votes
                .clone()
                .map(|(uid, _)| (Arc::clone(uid), now + PERMISSION_TTL)),
        );
        for (uid, _) in votes.filter(|(_, may_freeze)| !may_freeze) {
            self.permitted.remove(uid);
        }
        self.permitted.retain(|_, expiry| now < *expiry);
        self.permitted.keys().cloned().collect()
    }
}

/// Posts a report on a new connection, whose tag proves that both nodes still accept the same keys.
async fn exchange(address: SocketAddr, report: &NodeReport) -> Result<ReportReply, ExchangeError> {
    let body = Full::new(Bytes::from(serde_json::to_vec(report)?));
    let request = Request::post(REPORT_PATH)
        .header(header::HOST, address.to_string())
        .body(body)?;
    let (reader, writer) = net::connect(&Address::Socket(address), PERIOD)
        .await?
        .into_split();
    let stream = tokio::io::join(reader.take(REPLY_BYTES_MAX), writer);
    let response = async {
        let mut response = client::open(
            stream,
            UpstreamProtocol::Http1,
            client::BUFFER_BYTES,
            request,
        )
        .await?;
        Ok::<_, ExchangeError>((response.status, response.bytes(usize::MAX).await?))
    };
    let (status, body) = timeout(EXCHANGE_TIMEOUT, response).await??;
    if status != StatusCode::OK {
        return Err(format!("the gateway answered {status}").into());
    }
    Ok(serde_json::from_slice(&body)?)
}

#[cfg(test)]
mod tests {
    use slimfaas_model::freeze::FreezeState;

    use super::*;

    fn gateway(namespace: &str, name: &str) -> KnownGateway {
        let (address, authority) = (([127, 0, 0, 1], 1).into(), [namespace.into()].into());
        KnownGateway {
            namespace: namespace.into(),
            name: name.into(),
            address,
            authority,
        }
    }

    // These tests never yield, so no task connects to a gateway.

    #[tokio::test]
    async fn only_gateways_with_authority_decide_on_freezing() {
        let link = GatewayLink::start("node".to_owned(), None);
        let (one, two, hostile) = (
            gateway("shop", "one"),
            gateway("shop", "two"),
            gateway("bank", "hostile"),
        );
        link.publish(NodeFacts {
            gateways: vec![one.clone(), two.clone(), hostile.clone()],
            ..NodeFacts::default()
        });
        let state = FreezeState::Awake;
        let pod = PodReport {
            namespace: "shop".into(),
            function: "f".into(),
            pod: "f-1".into(),
            state,
            working_set: None,
        };
        let pods = [(Arc::from("uid"), pod)];
        for (gateway, vote, expected) in [
            (&hostile, Some(true), false),
            (&two, None, false),
            (&one, Some(true), true),
            (&hostile, Some(false), true),
            (&two, Some(false), false),
            (&one, Some(true), false),
            (&two, None, true),
        ] {
            let reply = ReportReply {
                may_freeze: vec![vote; 100],
            };
            link.reporter
                .record_votes(gateway, &gateway.visible(&pods), Some(&reply));
            assert_eq!(
                link.reporter.freezer.allowed.borrow().contains("uid"),
                expected,
                "{gateway:?} {vote:?}"
            );
        }
        link.publish(NodeFacts::default());
        assert_eq!(link.reporter.state.lock().tally(clock::now()).len(), 1);
        assert!(
            link.reporter
                .state
                .lock()
                .tally(clock::now() + PERMISSION_TTL)
                .is_empty()
        );
    }

    #[tokio::test]
    async fn reports_are_bounded_and_confined_to_a_tenant() {
        let link = GatewayLink::start("node".to_owned(), None);
        let hostile = (0..100).map(|number| gateway("bank", &number.to_string()));
        let guard = GuardReport {
            namespace: "shop".into(),
            function: "f".into(),
            pod: "f-1".into(),
            problem: None,
        };
        link.publish(NodeFacts {
            gateways: hostile.chain([gateway("shop", "0")]).collect(),
            guards: vec![guard],
            agents: 0,
        });
        assert_eq!(
            link.reporter.state.lock().recipients.len(),
            GATEWAYS_MAX + 1
        );
        for number in 0..100 {
            let (caller, reason) = ((number / 2).to_string(), String::new());
            link.deny(Denial {
                namespace: "shop".into(),
                function: "f".into(),
                caller,
                reason,
                count: 1,
            });
        }
        let report = |namespace| link.reporter.take_report(&gateway(namespace, "0"), &[]);
        assert_eq!(
            report("bank"),
            NodeReport {
                node: "node".to_owned(),
                ..NodeReport::default()
            }
        );
        let own = report("shop");
        assert_eq!(
            (own.guards.len(), own.denials.len(), own.denials[0].count),
            (1, DENIALS_MAX, 2)
        );
        assert!(report("shop").denials.is_empty());
    }
}
