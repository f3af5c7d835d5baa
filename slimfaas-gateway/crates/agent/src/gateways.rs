//! Reports guards, denials, connections and frozen pods to the gateways, and collects their
//! permissions to freeze.
//!
//! Gateways are untrusted. The agent opens every connection and sets its pace, each gateway has a
//! task of its own, and a report covers only the namespaces of that gateway's authority. No message
//! is on the path of a thaw.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use http::{Request, StatusCode, header};
use http_body_util::Full;
use parking_lot::Mutex;
use serde::Serialize;
use slimfaas_model::agent::{
    Denial, GuardReport, NodeReport, PodConnections, REPORT_BYTES_MAX, REPORT_PATH, ReportReply,
};
use slimfaas_model::net::address::Address;
use slimfaas_model::share::Tally;
use slimfaas_model::spec::UpstreamProtocol;
use slimfaas_platform::clock::Instant;
use slimfaas_platform::net::client::ResponseBodyError;
use slimfaas_platform::net::{TcpStream, client};
use slimfaas_platform::workers::{send_if_changed, wait_or_pending};
use slimfaas_platform::{clock, net};
use tokio::io::AsyncReadExt as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::freezer::{FreezerChannels, PodReports};
use super::limits::ExceededLimits;
use super::policy::{KnownGateway, NodeFacts};
use super::redirects::Confirmation;
use crate::limits::AgentLimit;

/// Interval between reports while no pod's freezer state changes.
const PERIOD: Duration = Duration::from_secs(2);
/// Interval between reports without pods, which are most reports in a large cluster.
const IDLE_PERIOD: Duration = Duration::from_secs(8);
/// Interval between reports while a closing waits for the connection counts of this node's pods.
const CLOSING_PERIOD: Duration = Duration::from_millis(250);
/// Time for which connections are still redirected to failing gateways if none of their peers
/// works.
const OUTAGE_GRACE: Duration = Duration::from_secs(15);
/// Minimum interval between reports.
const REPORT_INTERVAL_MIN: Duration = Duration::from_millis(50);
const RETRY_DELAY: Duration = Duration::from_millis(500);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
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

/// The reason why a gateway did not answer a report.
#[derive(Debug, thiserror::Error)]
enum ReportError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error(transparent)]
    Response(#[from] ResponseBodyError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Timeout(#[from] tokio::time::error::Elapsed),
    #[error("the gateway answered {0}")]
    Status(StatusCode),
}

impl KnownGateway {
    fn may_see(&self, namespace: &str) -> bool {
        self.authority.contains(namespace)
    }

    fn visible_pods(&self, pods: &PodReports) -> PodReports {
        pods.iter()
            .filter(|(_, pod)| self.may_see(&pod.namespace))
            .map(|(uid, pod)| (Arc::clone(uid), pod.clone()))
            .collect()
    }

    fn visible_ids(&self, confirmations: &[Confirmation]) -> Vec<u64> {
        confirmations
            .iter()
            .filter(|confirmation| self.may_see(&confirmation.function.namespace))
            .map(|confirmation| confirmation.id)
            .collect()
    }

    /// Copies the items in the namespaces of this gateway's authority.
    fn visible<T: Clone>(&self, items: &[T], namespace: fn(&T) -> &str) -> Vec<T> {
        items
            .iter()
            .filter(|item| self.may_see(namespace(item)))
            .cloned()
            .collect()
    }
}

/// The latest sample of this node's connections and redirects.
#[derive(Default)]
pub(crate) struct NodeTraffic {
    pub(crate) connections: Vec<PodConnections>,
    pub(crate) closings: Vec<Confirmation>,
    pub(crate) handovers: Vec<Confirmation>,
}

/// The part of the traffic that a gateway must learn at once if it changes.
#[derive(PartialEq)]
struct UrgentTraffic {
    closings: Vec<u64>,
    handovers: Vec<u64>,
    pods_in_direct_use: Vec<String>,
    /// Number of calling members of all pods. A worker may take a job as soon as it has connected.
    calling_members: usize,
}

impl NodeTraffic {
    fn urgent(&self, gateway: &KnownGateway) -> UrgentTraffic {
        let pods_in_direct_use = self
            .connections
            .iter()
            .filter(|pod| pod.open > 0 || Duration::from_millis(pod.idle_ms) < PERIOD)
            .filter(|pod| gateway.may_see(&pod.namespace))
            .map(|pod| pod.pod.clone())
            .collect();
        let calling_members = self
            .connections
            .iter()
            .filter(|pod| gateway.may_see(&pod.namespace))
            .map(|pod| pod.members.len())
            .sum();

        UrgentTraffic {
            closings: gateway.visible_ids(&self.closings),
            handovers: gateway.visible_ids(&self.handovers),
            pods_in_direct_use,
            calling_members,
        }
    }

    /// Returns the interval between reports to a gateway. A node without pods of a closing function
    /// only has to confirm the closing, which it does at once.
    fn report_period(&self, gateway: &KnownGateway) -> Duration {
        for Confirmation { function, .. } in &self.closings {
            let is_own_pod = |pod: &PodConnections| {
                *pod.namespace == *function.namespace && *pod.function == *function.name
            };
            if gateway.may_see(&function.namespace) && self.connections.iter().any(is_own_pod) {
                return CLOSING_PERIOD;
            }
        }
        PERIOD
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
    /// The limits that reports have exceeded since the main loop last took them.
    exceeded: ExceededLimits,
}

#[derive(Default)]
struct ReportRecipient {
    /// Denials for the next report.
    denials: Vec<Denial>,
    /// The gateway's last reply; empty if the exchange failed.
    votes: Vec<FreezeVote>,
    /// Time of the first of the consecutive failed exchanges.
    failing_since: Option<Instant>,
    task: JoinSet<()>,
}

struct FreezeVote {
    pod_uid: Arc<str>,
    may_freeze: bool,
}

impl ReportRecipient {
    /// Merges a denial into the next report, or returns the limit if its function has too many.
    fn add_denial(&mut self, new: &Denial) -> Option<AgentLimit> {
        let mut of_function = 0;
        for old in &mut self.denials {
            if old.namespace != new.namespace || old.function != new.function {
                continue;
            }
            if old.caller == new.caller && old.reason == new.reason {
                old.count = old.count.saturating_add(new.count);
                return None;
            }
            of_function += 1;
        }

        if of_function >= DENIALS_MAX {
            return Some(AgentLimit::Denials);
        }
        self.denials.push(new.clone());
        None
    }

    /// Records the reply to a report on `pods`, or `None` if the exchange failed.
    fn record_reply(&mut self, pods: &PodReports, reply: Option<&ReportReply>) {
        self.votes.clear();
        let Some(reply) = reply else {
            self.failing_since.get_or_insert_with(clock::now);
            return;
        };
        self.failing_since = None;

        // Votes are matched by position, so a gateway cannot name a pod that it was not told of.
        for (uid, vote) in pods.keys().zip(&reply.may_freeze) {
            if let Some(may_freeze) = *vote {
                self.votes.push(FreezeVote {
                    pod_uid: Arc::clone(uid),
                    may_freeze,
                });
            }
        }
    }
}

impl GatewayLink {
    /// Creates a link without gateways. `freezer` is `None` if this agent freezes no pods.
    pub(crate) fn start(node: String, freezer: Option<FreezerChannels>) -> Self {
        let reporter = Arc::new(Reporter {
            node,
            freezer: freezer.unwrap_or_else(FreezerChannels::disconnected),
            traffic: watch::Sender::default(),
            state: Mutex::default(),
        });

        let mut expiry = JoinSet::new();
        expiry.spawn(Arc::clone(&reporter).expire_permissions());
        Self {
            reporter,
            _expiry: expiry,
        }
    }

    /// Replaces the guards. Call it only once the kernel enforces them.
    pub(crate) fn publish(&self, facts: NodeFacts) {
        let mut state = self.reporter.state.lock();
        state.guards = facts.guards;
        state.agents = facts.agents;
    }

    /// Replaces the gateways that get reports.
    pub(crate) fn set_gateways(&self, mut gateways: Vec<KnownGateway>) -> ExceededLimits {
        gateways.sort_unstable();
        let mut exceeded = ExceededLimits::new();
        let mut current_gateways = BTreeSet::new();
        for in_namespace in gateways.chunk_by(|one, other| one.namespace == other.namespace) {
            current_gateways.extend(in_namespace.iter().take(GATEWAYS_MAX));
            if let Some(ignored) = in_namespace.get(GATEWAYS_MAX) {
                exceeded.insert(AgentLimit::Gateways, Arc::clone(&ignored.namespace));
            }
        }

        let mut state = self.reporter.state.lock();
        // Dropping a recipient aborts its task.
        state
            .recipients
            .retain(|gateway, _| current_gateways.contains(gateway));
        for gateway in current_gateways {
            let recipient = state.recipients.entry(gateway.clone()).or_default();
            if recipient.task.is_empty() {
                let reporter = Arc::clone(&self.reporter);
                recipient.task.spawn(reporter.run(gateway.clone()));
            }
        }
        exceeded
    }

    /// Replaces the sample of connections and redirects.
    pub(crate) fn publish_traffic(&self, traffic: NodeTraffic) {
        self.reporter.traffic.send_replace(traffic);
    }

    /// Returns the limits that reports have exceeded since the last call.
    pub(crate) fn take_exceeded(&self) -> ExceededLimits {
        std::mem::take(&mut self.reporter.state.lock().exceeded)
    }

    /// Returns the gateways that connections may be redirected to, each with the namespaces of its
    /// authority.
    pub(crate) fn working_gateways(&self) -> BTreeMap<IpAddr, BTreeSet<Arc<str>>> {
        let state = self.reporter.state.lock();
        let healthy_namespaces: BTreeSet<_> = state
            .recipients
            .iter()
            .filter(|(_, recipient)| recipient.failing_since.is_none())
            .map(|(gateway, _)| &gateway.namespace)
            .collect();

        let mut working = BTreeMap::new();
        for (gateway, recipient) in &state.recipients {
            // A failing gateway is only a last resort, and only briefly.
            if let Some(since) = recipient.failing_since {
                let has_healthy_peer = healthy_namespaces.contains(&gateway.namespace);
                if has_healthy_peer || clock::now() >= since + OUTAGE_GRACE {
                    continue;
                }
            }
            working.insert(gateway.address.ip(), gateway.authority.clone());
        }
        working
    }

    /// Adds a denial to the next report for each gateway with authority over the function.
    pub(crate) fn report_denial(&self, denial: &Denial) -> ExceededLimits {
        let mut exceeded = ExceededLimits::new();
        for (gateway, recipient) in &mut self.reporter.state.lock().recipients {
            if gateway.may_see(&denial.namespace)
                && let Some(limit) = recipient.add_denial(denial)
            {
                exceeded.insert(limit, denial.namespace.as_str().into());
            }
        }
        exceeded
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
        // Failures are ignored: an unreachable gateway must not prevent the uninstall.
        join_all(addresses.iter().map(|address| exchange(*address, &report))).await;
    }
}

impl Drop for GatewayLink {
    fn drop(&mut self) {
        // The tasks keep the reporter alive.
        self.reporter.state.lock().recipients.clear();
    }
}

impl Reporter {
    /// Reports to one gateway until the task is aborted. Empty reports are sent only as heartbeats.
    /// After a failure, a fresh report is built without waiting for a change.
    async fn run(self: Arc<Self>, gateway: KnownGateway) {
        let mut consecutive_failures = 0;
        let mut next_heartbeat = clock::now();

        loop {
            // These snapshots are kept to detect the next change that must be reported.
            let pods = gateway.visible_pods(&self.freezer.reports.borrow());
            let urgent_traffic = self.traffic.borrow().urgent(&gateway);
            let report = self.take_report(&gateway, &pods);

            if has_content(&report) || clock::now() >= next_heartbeat {
                let reply = exchange(gateway.address, &report).await;
                self.record_reply(&gateway, &pods, reply.as_ref().ok());
                if let Err(error) = reply {
                    consecutive_failures += 1;
                    log_if_persistent(&gateway, &error, consecutive_failures);
                    sleep(RETRY_DELAY).await;
                    continue;
                }

                consecutive_failures = 0;
                next_heartbeat = clock::now() + IDLE_PERIOD;
            }

            // The pause merges a burst of changes into one report.
            sleep(REPORT_INTERVAL_MIN).await;
            self.wait_for_next_report(&gateway, &pods, &urgent_traffic)
                .await;
        }
    }

    /// Waits until the reported `pods` or the `urgent` traffic are outdated, or the period ends.
    async fn wait_for_next_report(
        &self,
        gateway: &KnownGateway,
        pods: &PodReports,
        urgent: &UrgentTraffic,
    ) {
        let period = self.traffic.borrow().report_period(gateway);
        let mut reports = self.freezer.reports.clone();
        let mut traffic = self.traffic.subscribe();

        tokio::select! {
            biased; // each leads to a report
            () = wait_or_pending(&mut reports, |all| gateway.visible_pods(all) != *pods) => {}
            () = wait_or_pending(&mut traffic, |all| all.urgent(gateway) != *urgent) => {}
            () = sleep(period) => {}
        }
    }

    /// Builds the next report for a gateway, which consumes its pending denials.
    fn take_report(&self, gateway: &KnownGateway, pods: &PodReports) -> NodeReport {
        let mut state = self.state.lock();
        let traffic = self.traffic.borrow();
        let denials = match state.recipients.get_mut(gateway) {
            Some(recipient) => std::mem::take(&mut recipient.denials),
            None => Vec::new(),
        };

        let mut report = NodeReport {
            node: self.node.clone(),
            is_leaving: false,
            guards: gateway.visible(&state.guards, |guard| &guard.namespace),
            freezable: pods.values().cloned().collect(),
            denials,
            connections: gateway.visible(&traffic.connections, |pod| &pod.namespace),
            closings: gateway.visible_ids(&traffic.closings),
            handovers: gateway.visible_ids(&traffic.handovers),
            agents: state.agents,
        };
        let exceeded = limit_size(&mut report, gateway, &traffic);
        state.exceeded.extend(exceeded);
        report
    }

    /// Records the gateway's reply to a report of `pods`; `None` if the exchange failed.
    fn record_reply(&self, gateway: &KnownGateway, pods: &PodReports, reply: Option<&ReportReply>) {
        if let Some(recipient) = self.state.lock().recipients.get_mut(gateway) {
            recipient.record_reply(pods, reply);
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
        send_if_changed(&self.freezer.permissions, permitted);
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
        let (permissions, vetoes): (Vec<_>, Vec<_>) = votes.partition(|vote| vote.may_freeze);

        for vote in permissions {
            self.permitted
                .insert(Arc::clone(&vote.pod_uid), now + PERMISSION_TTL);
        }
        for vote in vetoes {
            self.permitted.remove(&vote.pod_uid);
        }

        self.permitted.retain(|_, expiry| now < *expiry);
        self.permitted.keys().cloned().collect()
    }
}

/// Drops the largest namespaces from a report on `traffic` to `gateway` until it fits its limit.
///
/// Tenants choose the names in a report, and a gateway would reject it for all of them. A pod whose
/// connections are not reported is not stopped. The freezable pods stay, since votes refer to their
/// positions. They all run on this node, so they are few.
fn limit_size(
    report: &mut NodeReport,
    gateway: &KnownGateway,
    traffic: &NodeTraffic,
) -> ExceededLimits {
    let mut exceeded = ExceededLimits::new();
    let mut bytes = json_bytes(report);
    if bytes <= REPORT_BYTES_MAX {
        return exceeded;
    }

    let totals = bytes_by_namespace(report, gateway, traffic);
    let mut largest_first = Vec::from_iter(totals.iter());
    largest_first.sort_by_key(|(_, total)| Reverse(*total));

    let mut narrowed = gateway.clone();
    for (namespace, total) in largest_first {
        if bytes <= REPORT_BYTES_MAX {
            break;
        }
        bytes -= total;
        narrowed.authority.remove(namespace);
        exceeded
            .entry(AgentLimit::ReportSize)
            .or_insert_with(|| Arc::clone(namespace));
    }

    report.guards = narrowed.visible(&report.guards, |guard| &guard.namespace);
    report.denials = narrowed.visible(&report.denials, |denial| &denial.namespace);
    report.connections = narrowed.visible(&report.connections, |pod| &pod.namespace);
    report.closings = narrowed.visible_ids(&traffic.closings);
    report.handovers = narrowed.visible_ids(&traffic.handovers);
    exceeded
}

/// Returns the size of each namespace's part of a report, without its freezable pods.
fn bytes_by_namespace(
    report: &NodeReport,
    gateway: &KnownGateway,
    traffic: &NodeTraffic,
) -> Tally<Arc<str>> {
    let mut totals = Tally::<Arc<str>>::default();
    for guard in &report.guards {
        totals.add(guard.namespace.as_str().into(), json_bytes(guard));
    }
    for denial in &report.denials {
        totals.add(denial.namespace.as_str().into(), json_bytes(denial));
    }
    for pod in &report.connections {
        totals.add(pod.namespace.as_str().into(), json_bytes(pod));
    }

    // The report has only the ids of confirmations.
    for Confirmation { function, id } in traffic.closings.iter().chain(&traffic.handovers) {
        if gateway.may_see(&function.namespace) {
            totals.add(Arc::clone(&function.namespace), json_bytes(id));
        }
    }
    totals
}

fn json_bytes(value: &impl Serialize) -> u64 {
    let json = serde_json::to_vec(value).expect("a report has no map, whose keys could be invalid");
    json.len() as u64
}

/// Returns whether a report is more than a heartbeat.
fn has_content(report: &NodeReport) -> bool {
    let heartbeat = NodeReport {
        node: report.node.clone(),
        agents: report.agents,
        ..NodeReport::default()
    };
    *report != heartbeat
}

fn log_if_persistent(gateway: &KnownGateway, error: &ReportError, failures: u64) {
    if failures == FAILURES_LOGGED {
        tracing::warn!(
            %error,
            namespace = %gateway.namespace,
            pod = %gateway.name,
            "failed to report to a gateway; will retry (check NetworkPolicies and its node's agent)"
        );
    }
}

/// Posts a report on a new connection, whose tag proves that both nodes still accept the same keys.
async fn exchange(address: SocketAddr, report: &NodeReport) -> Result<ReportReply, ReportError> {
    let body = Full::new(Bytes::from(serde_json::to_vec(report)?));
    let request = Request::post(REPORT_PATH)
        .header(header::HOST, address.to_string())
        .body(body)?;

    let stream = net::connect(&Address::Socket(address), CONNECT_TIMEOUT).await?;
    let (status, reply) = timeout(EXCHANGE_TIMEOUT, send(stream, request)).await??;
    if status != StatusCode::OK {
        return Err(ReportError::Status(status));
    }
    Ok(serde_json::from_slice(&reply)?)
}

async fn send(
    stream: TcpStream,
    request: Request<Full<Bytes>>,
) -> Result<(StatusCode, Bytes), ResponseBodyError> {
    // The stream is limited instead of the body, so that response heads count too.
    let (reader, writer) = stream.into_split();
    let limited = tokio::io::join(reader.take(REPLY_BYTES_MAX), writer);

    let protocol = UpstreamProtocol::Http1;
    let mut response = client::open(limited, protocol, client::BUFFER_BYTES, request).await?;
    let body = response.bytes(usize::MAX).await?;
    Ok((response.status, body))
}

#[cfg(test)]
mod tests {
    use slimfaas_model::function::FunctionId;
    use slimfaas_model::scaling::freeze::{FreezeState, PodReport};

    use super::*;

    fn gateway(namespace: &str, name: &str) -> KnownGateway {
        KnownGateway {
            namespace: namespace.into(),
            name: name.into(),
            address: ([127, 0, 0, 1], 1).into(),
            authority: [namespace.into()].into(),
        }
    }

    fn take_report(link: &GatewayLink, namespace: &str) -> NodeReport {
        link.reporter
            .take_report(&gateway(namespace, "0"), &PodReports::new())
    }

    #[test]
    fn only_the_nodes_of_a_closing_function_report_fast() {
        for (namespace, function, recipient, expected) in [
            ("shop", "orders", "shop", CLOSING_PERIOD),
            ("shop", "orders", "bank", PERIOD),
            ("shop", "web", "shop", PERIOD),
            ("bank", "orders", "shop", PERIOD),
        ] {
            let traffic = NodeTraffic {
                connections: vec![PodConnections {
                    namespace: namespace.into(),
                    function: function.into(),
                    ..PodConnections::default()
                }],
                closings: vec![Confirmation {
                    function: FunctionId::new("shop", "orders"),
                    id: 7,
                }],
                handovers: Vec::new(),
            };

            assert_eq!(traffic.report_period(&gateway(recipient, "0")), expected);
        }
    }

    // These tests never yield, so no task connects to a gateway.

    #[tokio::test]
    async fn only_gateways_with_authority_decide_on_freezing() {
        let link = GatewayLink::start("node".to_owned(), None);
        let one = gateway("shop", "one");
        let two = gateway("shop", "two");
        let hostile = gateway("bank", "hostile");
        link.set_gateways(vec![one.clone(), two.clone(), hostile.clone()]);
        let pod = PodReport {
            namespace: "shop".into(),
            function: "f".into(),
            pod: "f-1".into(),
            state: FreezeState::Awake,
            working_set: None,
        };
        let pods = PodReports::from([(Arc::from("uid"), pod)]);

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
                .record_reply(gateway, &gateway.visible_pods(&pods), Some(&reply));

            let is_allowed = link.reporter.freezer.permissions.borrow().contains("uid");
            assert_eq!(is_allowed, expected, "{gateway:?} {vote:?}");
        }

        // The permission outlasts the gateways, until it expires.
        link.set_gateways(Vec::new());
        let mut state = link.reporter.state.lock();
        assert_eq!(state.tally(clock::now()).len(), 1);
        assert!(state.tally(clock::now() + PERMISSION_TTL).is_empty());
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
            guards: vec![guard],
            agents: 0,
        });
        let exceeded = link.set_gateways(hostile.chain([gateway("shop", "0")]).collect());
        assert_eq!(exceeded, [(AgentLimit::Gateways, "bank".into())].into());
        assert_eq!(
            link.reporter.state.lock().recipients.len(),
            GATEWAYS_MAX + 1
        );

        for number in 0..100 {
            link.report_denial(&Denial {
                namespace: "shop".into(),
                function: "f".into(),
                caller: (number / 2).to_string(),
                reason: String::new(),
                count: 1,
            });
        }
        let empty = NodeReport {
            node: "node".to_owned(),
            ..NodeReport::default()
        };
        assert_eq!(take_report(&link, "bank"), empty);

        let report = take_report(&link, "shop");
        assert_eq!(report.guards.len(), 1);
        assert_eq!(report.denials.len(), DENIALS_MAX);
        assert_eq!(report.denials[0].count, 2);
        assert!(take_report(&link, "shop").denials.is_empty());
    }

    #[tokio::test]
    async fn a_tenant_with_long_names_loses_only_its_own_part_of_a_report() {
        let link = GatewayLink::start("node".to_owned(), None);
        let mut shared = gateway("slimfaas", "0");
        shared.authority = ["shop".into(), "hostile".into()].into();
        let modest = PodConnections {
            namespace: "shop".into(),
            ..PodConnections::default()
        };
        let large = PodConnections {
            namespace: "hostile".into(),
            members: vec!["m".repeat(253); 32],
            other_callers: vec!["c".repeat(253); 8],
            ..PodConnections::default()
        };

        for (large_pods, expected_pods) in [(50, 51), (109, 1)] {
            let mut connections = vec![modest.clone()];
            connections.extend(vec![large.clone(); large_pods]);
            link.publish_traffic(NodeTraffic {
                connections,
                ..NodeTraffic::default()
            });

            let report = link.reporter.take_report(&shared, &PodReports::new());

            assert!(json_bytes(&report) <= REPORT_BYTES_MAX);
            assert_eq!(report.connections.len(), expected_pods);
            assert_eq!(report.connections[0], modest);
        }
        let expected = [(AgentLimit::ReportSize, "hostile".into())];
        assert_eq!(link.take_exceeded(), expected.into());
    }

    #[tokio::test]
    async fn guards_and_confirmations_count_towards_a_tenants_part_of_a_report() {
        let mut shared = gateway("slimfaas", "0");
        shared.authority = ["shop".into(), "hostile".into()].into();
        let guard = |namespace: &str| GuardReport {
            namespace: namespace.into(),
            function: "f".repeat(253),
            pod: "p".repeat(253),
            problem: None,
        };
        let confirmations = |hostile_count: usize| {
            let hostile = Confirmation {
                function: FunctionId::new("hostile", "f"),
                id: u64::MAX,
            };
            let mut all = vec![hostile; hostile_count];
            all.push(Confirmation {
                function: FunctionId::new("shop", "orders"),
                id: 7,
            });
            all
        };
        let expected = NodeReport {
            node: "node".to_owned(),
            guards: vec![guard("shop")],
            connections: vec![PodConnections {
                namespace: "shop".into(),
                ..PodConnections::default()
            }],
            closings: vec![7],
            handovers: vec![7],
            ..NodeReport::default()
        };

        for (guard_count, closings, handovers) in [(2000, 0, 0), (0, 60_000, 0), (0, 0, 60_000)] {
            let link = GatewayLink::start("node".to_owned(), None);
            let mut guards = vec![guard("hostile"); guard_count];
            guards.push(guard("shop"));
            link.publish(NodeFacts { guards, agents: 0 });
            link.publish_traffic(NodeTraffic {
                connections: expected.connections.clone(),
                closings: confirmations(closings),
                handovers: confirmations(handovers),
            });

            let report = link.reporter.take_report(&shared, &PodReports::new());

            assert!(json_bytes(&report) <= REPORT_BYTES_MAX);
            assert_eq!(report, expected);
        }
    }
}
