//! Finds the inbound connections that are older than the kernel's count of a pod.
//!
//! The kernel adopts such a connection at the server's next packet. Until then only the pod's table
//! of sockets shows it, and it counts as use, since it may hold a session. Reading a table takes
//! milliseconds, so another thread does, and only while the pod may have such a connection.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use slimfaas_ebpf::contract::{CallerConnections, Connections};
use slimfaas_kube_objects::object::PodOwner;
use slimfaas_model::share::Tally;
use slimfaas_platform::net::connections::{InboundConnection, InboundState, each_inbound};
use tokio::task::JoinHandle;

use crate::api_server::objects::NodePod;
use crate::cgroups;
use crate::connections::{CallerKey, open_count};
use crate::kernel::ConnectionCounts;
use crate::observed::{CgroupId, PodCgroup};

/// Minimum interval between two readings of one pod's table.
const READ_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of connections that are kept for the pods of one namespace.
const CONNECTIONS_MAX: usize = 4096;

/// Open connections by their client and their local port.
type ConnectionTable = BTreeMap<(SocketAddr, u16), ConnectionAge>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionAge {
    /// All readings have shown the connection. It may still be counted, after its adoption or a
    /// restart of the agent.
    Older,
    /// The kernel has counted the connection since its handshake.
    Newer,
}

/// The state of one pod's search.
#[derive(Default)]
struct PodSearch {
    namespace: Arc<str>,
    /// The ports that are searched, if the pod is on the node's network.
    host_ports: Vec<u16>,
    /// The last reading, which is empty unless it has an older connection; `None` until a reading
    /// has succeeded, and while the pod [`Self::overflows`].
    found: Option<ConnectionTable>,
    /// The namespace had no room for the last reading.
    overflows: bool,
    /// Time of the last attempt, on `CLOCK_MONOTONIC`.
    read_at: Duration,
}

/// The search for older connections in all pods of the node.
#[derive(Default)]
pub(crate) struct OlderConnections {
    pods: BTreeMap<CgroupId, PodSearch>,
    running: Option<JoinHandle<BTreeMap<CgroupId, Option<ConnectionTable>>>>,
}

impl OlderConnections {
    /// Takes the result of the last readings and starts the next ones, without blocking. The kernel
    /// must already count the new connections of `pods`.
    pub(crate) fn update<'a>(
        &mut self,
        pods: impl Iterator<Item = (&'a NodePod, &'a PodCgroup)>,
        counts: &ConnectionCounts,
        now: Duration,
    ) {
        if let Some(running) = &mut self.running {
            let Some(joined) = running.now_or_never() else {
                return;
            };
            self.running = None;
            for (cgroup, found) in joined.unwrap_or_default() {
                if let Some(found) = found {
                    self.keep(cgroup, found);
                }
            }
        }

        let pods: BTreeMap<_, _> = pods
            .filter(|(pod, _)| pod.ip.is_some() || !host_ports(pod).is_empty())
            .map(|(pod, cgroup)| (cgroup.id, (pod, cgroup)))
            .collect();
        // A further port may have older connections too, so the search then starts again.
        self.pods.retain(|cgroup, search| {
            let found = pods.get(cgroup);
            found.is_some_and(|(pod, _)| search.host_ports == host_ports(pod))
        });

        let mut readings = Vec::new();
        for id in self.due(pods.keys().copied(), now) {
            let (pod, cgroup) = pods[&id];
            let search = self.pods.entry(id).or_default();
            search.namespace = Arc::clone(&pod.owner.namespace);
            search.host_ports = host_ports(pod).to_vec();
            search.read_at = now;
            readings.push(TableReading {
                cgroup: id,
                path: cgroup.path.clone(),
                sockets: match pod.ip {
                    Some(_) => PodSockets::Addresses(pod.ips().collect()),
                    None => PodSockets::HostPorts(host_ports(pod).to_vec()),
                },
                earlier: search.found.clone(),
            });
        }
        if readings.is_empty() {
            return;
        }

        let counts = counts.clone();
        self.running = Some(tokio::task::spawn_blocking(move || {
            let readings = readings.into_iter();
            readings
                .map(|reading| (reading.cgroup, reading.read(&counts)))
                .collect()
        }));
    }

    /// Replaces the connections of a pod with `found`, if its namespace has room for them.
    fn keep(&mut self, cgroup: CgroupId, found: ConnectionTable) {
        let Some(mut search) = self.pods.remove(&cgroup) else {
            return;
        };

        let held: usize = self
            .pods
            .values()
            .filter(|other| other.namespace == search.namespace)
            .filter_map(|other| other.found.as_ref())
            .map(BTreeMap::len)
            .sum();
        let room = CONNECTIONS_MAX.saturating_sub(held);

        search.overflows = found.len() > room;
        search.found = if search.overflows { None } else { Some(found) };
        self.pods.insert(cgroup, search);
    }

    /// Returns all new pods, and one of the others in turn, so that the cost of a node is bounded.
    fn due(&self, pods: impl Iterator<Item = CgroupId>, now: Duration) -> Vec<CgroupId> {
        let mut due: Vec<_> = pods.filter(|id| !self.pods.contains_key(id)).collect();

        let next = self
            .pods
            .iter()
            .filter(|(_, search)| search.found.as_ref().is_none_or(|found| !found.is_empty()))
            .filter(|(_, search)| search.read_at + READ_INTERVAL <= now)
            .min_by_key(|(_, search)| search.read_at);
        due.extend(next.map(|(id, _)| *id));
        due
    }

    /// Returns the client, the local port and the age of each connection to a pod that may have
    /// uncounted ones.
    pub(crate) fn of(&self, pod: CgroupId) -> impl Iterator<Item = (IpAddr, u16, ConnectionAge)> {
        let found = self.pods.get(&pod).and_then(|search| search.found.as_ref());
        let connections = found.into_iter().flatten();
        connections.map(|((client, port), age)| (client.ip(), *port, *age))
    }

    /// Returns whether a pod may have uncounted connections that [`Self::of`] lacks.
    pub(crate) fn overflows(&self, pod: CgroupId) -> bool {
        self.pods.get(&pod).is_some_and(|search| search.overflows)
    }
}

/// A caller with all its addresses. The kernel counts some of a workload's connections by their
/// tag, and others by their address.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum WholeCaller {
    Workload(PodOwner),
    Unidentified(CallerKey),
}

/// Returns the number of uncounted connections from each address that has older ones. A caller's
/// `counted` connections stand for its newer `listed` ones first.
pub(crate) fn uncounted(
    listed: impl Iterator<Item = (IpAddr, ConnectionAge)>,
    counted: &BTreeMap<CallerKey, CallerConnections>,
    workload_of: impl Fn(CallerKey) -> Option<PodOwner>,
) -> BTreeMap<IpAddr, u32> {
    let mut older = Tally::<IpAddr, u32>::default();
    let mut newer = Tally::<IpAddr, u32>::default();
    for (ip, age) in listed {
        match age {
            ConnectionAge::Older => older.add(ip, 1),
            ConnectionAge::Newer => newer.add(ip, 1),
        }
    }
    if older.iter().next().is_none() {
        return BTreeMap::new();
    }

    let caller_of = |key: CallerKey| match workload_of(key) {
        Some(workload) => WholeCaller::Workload(workload),
        None => WholeCaller::Unidentified(key),
    };
    let mut unmatched = BTreeMap::<WholeCaller, u32>::new();
    for (key, counts) in counted {
        let left = unmatched.entry(caller_of(*key)).or_default();
        *left = left.saturating_add(open_count(counts.open));
    }
    for (ip, count) in newer.iter() {
        let left = unmatched
            .entry(caller_of(CallerKey::Address(*ip)))
            .or_default();
        *left = left.saturating_sub(count);
    }

    let mut uncounted = BTreeMap::new();
    for (ip, count) in older.iter() {
        let left = unmatched
            .entry(caller_of(CallerKey::Address(*ip)))
            .or_default();
        uncounted.insert(*ip, count.saturating_sub(*left));
        *left = left.saturating_sub(count);
    }
    uncounted
}

fn host_ports(pod: &NodePod) -> &[u16] {
    match &pod.access {
        Some(access) => &access.host_ports,
        None => &[],
    }
}

/// The part of a table of sockets that belongs to one pod.
enum PodSockets {
    /// The pod has a network of its own, with these addresses.
    Addresses(Vec<IpAddr>),
    /// The pod has these ports on the node's network, where other programs have sockets too.
    HostPorts(Vec<u16>),
}

impl PodSockets {
    fn contains(&self, connection: InboundConnection) -> bool {
        match self {
            Self::Addresses(_) => true,
            Self::HostPorts(ports) => ports.contains(&connection.local.port()),
        }
    }

    fn is_from_outside(&self, connection: InboundConnection) -> bool {
        let local = connection.local.ip();
        let remote = connection.remote.ip();
        match self {
            Self::Addresses(ips) => ips.contains(&local) && !ips.contains(&remote),
            // The node's other programs have the pod's address too. The kernel never adopts their
            // connections, so these count for as long as they are open.
            Self::HostPorts(_) => local != remote || !local.is_loopback(),
        }
    }
}

/// The inputs for reading one pod's table.
struct TableReading {
    cgroup: CgroupId,
    path: PathBuf,
    sockets: PodSockets,
    earlier: Option<ConnectionTable>,
}

impl TableReading {
    /// Returns the open connections if one may be uncounted, or `None` if the table cannot be read
    /// now. It returns at most one more than the limit, which shows that the limit is exceeded.
    fn read(&self, counts: &ConnectionCounts) -> Option<ConnectionTable> {
        let process = cgroups::first_process(&self.path)?;
        let counted = counts.read(self.cgroup).ok()?;

        let mut listed = 0;
        let mut has_older = false;
        let mut found = ConnectionTable::new();
        each_inbound(Path::new("/proc"), process, |connection| {
            if !self.sockets.contains(connection) {
                return;
            }
            listed += 1;

            // The kernel never adopts a half-closed connection, and some servers leak those.
            let is_open = connection.state == InboundState::Open;
            if !is_open || !self.sockets.is_from_outside(connection) {
                return;
            }

            let key = (connection.remote, connection.local.port());
            let age = match &self.earlier {
                Some(earlier) => earlier.get(&key).copied().unwrap_or(ConnectionAge::Newer),
                None => ConnectionAge::Older,
            };
            has_older |= age == ConnectionAge::Older;
            if found.len() <= CONNECTIONS_MAX {
                found.insert(key, age);
            }
        })
        .ok()?;

        // The numbers are comparable only if no connection has begun or ended meanwhile.
        let is_complete = listed <= total(counted) && counts.read(self.cgroup).ok()? == counted;
        if is_complete || !has_older {
            found.clear();
        }
        Some(found)
    }
}

fn total(counts: Connections) -> u64 {
    let kinds = [counts.direct, counts.passive, counts.scrapes];
    kinds.map(open_count).into_iter().map(u64::from).sum()
}

#[cfg(test)]
mod tests {
    use slimfaas_ebpf::contract::Identity;

    use super::*;

    #[test]
    fn the_pods_of_a_namespace_share_one_limit() {
        let mut older = OlderConnections::default();
        for (cgroup, namespace) in [(1, "shop"), (2, "shop"), (3, "bank")] {
            let search = PodSearch {
                namespace: namespace.into(),
                ..PodSearch::default()
            };
            older.pods.insert(cgroup, search);
        }
        let clients = (0..3000).map(|port| SocketAddr::from(([10, 0, 0, 1], port)));
        let found: ConnectionTable = clients
            .map(|client| ((client, 80), ConnectionAge::Older))
            .collect();

        // The second reading of a pod replaces its first.
        for cgroup in [1, 2, 3, 1] {
            older.keep(cgroup, found.clone());
        }

        let kept = [1, 2, 3].map(|cgroup| older.of(cgroup).count());
        assert_eq!(kept, [3000, 0, 3000]);
        let overflows = [1, 2, 3].map(|cgroup| older.overflows(cgroup));
        assert_eq!(overflows, [false, true, false]);

        older.keep(2, ConnectionTable::new());
        assert!(!older.overflows(2));
    }

    #[test]
    fn a_counted_connection_hides_no_other_one_of_its_caller() {
        use ConnectionAge::{Newer, Older};

        // Both addresses and the tag belong to one workload.
        let one = IpAddr::from([10, 0, 0, 1]);
        let two = IpAddr::from([10, 0, 0, 2]);
        let tag = CallerKey::Workload(Identity(10));
        let adopted = CallerKey::Address(one);
        let workload_of = |_: CallerKey| Some(PodOwner::new("edge", "Deployment", "envoy"));

        for (case, listed, key, expected) in [
            ("a new pool", vec![(one, Older), (one, Newer)], tag, 1),
            ("another replica", vec![(one, Older), (two, Newer)], tag, 1),
            ("one of two", vec![(one, Older), (one, Older)], adopted, 1),
            ("an adoption", vec![(one, Older)], adopted, 0),
            ("a restart of the agent", vec![(one, Older)], tag, 0),
        ] {
            let idle = CallerConnections {
                open: 1,
                idle: 1,
                ..CallerConnections::default()
            };
            let counted = BTreeMap::from([(key, idle)]);

            let found = uncounted(listed.into_iter(), &counted, workload_of);

            assert_eq!(found, BTreeMap::from([(one, expected)]), "{case}");
        }
    }

    #[test]
    fn a_client_on_the_nodes_network_is_outside_of_a_pod_there() {
        let node = IpAddr::from([192, 0, 2, 1]);
        let localhost = IpAddr::from([127, 0, 0, 1]);

        for (sockets, ip, expected) in [
            (PodSockets::HostPorts(vec![5432]), node, true),
            (PodSockets::HostPorts(vec![5432]), localhost, false),
            (PodSockets::Addresses(vec![node]), node, false),
        ] {
            let connection = InboundConnection {
                local: SocketAddr::new(ip, 5432),
                remote: SocketAddr::new(ip, 40_000),
                state: InboundState::Open,
            };
            assert_eq!(sockets.is_from_outside(connection), expected, "{ip}");
        }
    }
}
