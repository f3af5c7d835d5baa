//! Finds the inbound connections that are older than the kernel's count of a pod.
//!
//! The kernel adopts such a connection at the server's next packet. Until then only the pod's table
//! of sockets shows it, and it counts like any connection without data. Reading a table takes
//! milliseconds, so another thread does, and only while the pod may have such a connection.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use slimfaas_ebpf::contract::Connections;
use slimfaas_platform::net::connections::{InboundState, each_inbound};
use tokio::task::JoinHandle;

use crate::api_server::objects::NodePod;
use crate::cgroups;
use crate::connections::open_count;
use crate::kernel::ConnectionCounts;
use crate::observed::{CgroupId, PodCgroup};

/// Minimum interval between two readings of one pod's table.
const READ_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of connections that are kept for the pods of one namespace.
const CONNECTIONS_MAX: usize = 4096;

/// Connections by their client and their local port.
type ConnectionSet = BTreeSet<(SocketAddr, u16)>;

/// The state of one pod's search.
#[derive(Default)]
struct PodSearch {
    namespace: Arc<str>,
    /// The connections that all readings have shown; `None` until one has succeeded. After a
    /// restart of the agent, they can include counted ones.
    found: Option<ConnectionSet>,
    /// Time of the last attempt, on `CLOCK_MONOTONIC`.
    read_at: Duration,
}

/// The search for older connections in all pods of the node.
#[derive(Default)]
pub(crate) struct OlderConnections {
    pods: BTreeMap<CgroupId, PodSearch>,
    running: Option<JoinHandle<BTreeMap<CgroupId, Option<ConnectionSet>>>>,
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

        // On the node's network, the table has the sockets of other programs too.
        let pods: BTreeMap<_, _> = pods
            .filter(|(pod, _)| pod.ip.is_some())
            .map(|(pod, cgroup)| (cgroup.id, (pod, cgroup)))
            .collect();
        self.pods.retain(|cgroup, _| pods.contains_key(cgroup));

        let mut readings = Vec::new();
        for id in self.due(pods.keys().copied(), now) {
            let (pod, cgroup) = pods[&id];
            let search = self.pods.entry(id).or_default();
            search.namespace = Arc::clone(&pod.owner.namespace);
            search.read_at = now;
            readings.push(TableReading {
                cgroup: id,
                path: cgroup.path.clone(),
                ips: pod.ips().collect(),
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

    /// Replaces the connections of a pod with as many of `found` as its namespace has room for.
    fn keep(&mut self, cgroup: CgroupId, found: ConnectionSet) {
        let Some(mut search) = self.pods.remove(&cgroup) else {
            return;
        };

        let held: usize = self
            .pods
            .values()
            .filter(|other| other.namespace == search.namespace)
            .filter_map(|other| other.found.as_ref())
            .map(BTreeSet::len)
            .sum();
        let room = CONNECTIONS_MAX.saturating_sub(held);

        search.found = Some(found.into_iter().take(room).collect());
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

    /// Returns the client and the local port of each connection to a pod that may be uncounted.
    pub(crate) fn of(&self, pod: CgroupId) -> impl Iterator<Item = (IpAddr, u16)> {
        let found = self.pods.get(&pod).and_then(|search| search.found.as_ref());
        let connections = found.into_iter().flatten();
        connections.map(|(client, port)| (client.ip(), *port))
    }
}

/// The inputs for reading one pod's table.
struct TableReading {
    cgroup: CgroupId,
    path: PathBuf,
    ips: Vec<IpAddr>,
    earlier: Option<ConnectionSet>,
}

impl TableReading {
    /// Returns the connections that may be uncounted, or `None` if the table cannot be read now.
    fn read(&self, counts: &ConnectionCounts) -> Option<ConnectionSet> {
        let process = cgroups::first_process(&self.path)?;
        let counted = counts.read(self.cgroup).ok()?;

        let mut listed = 0;
        let mut found = ConnectionSet::new();
        each_inbound(Path::new("/proc"), process, |connection| {
            listed += 1;
            let key = (connection.remote, connection.local.port());
            let is_from_outside = self.ips.contains(&connection.local.ip())
                && !self.ips.contains(&connection.remote.ip());
            let is_old = self.earlier.as_ref().is_none_or(|set| set.contains(&key));
            // The kernel never adopts a half-closed connection, and some servers leak those.
            let is_open = connection.state == InboundState::Open;
            if is_open && is_from_outside && is_old && found.len() < CONNECTIONS_MAX {
                found.insert(key);
            }
        })
        .ok()?;

        // The numbers are comparable only if no connection has begun or ended meanwhile.
        if listed <= total(counted) && counts.read(self.cgroup).ok()? == counted {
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
        let found: ConnectionSet = clients.map(|client| (client, 80)).collect();

        // The second reading of a pod replaces its first.
        for cgroup in [1, 2, 3, 1] {
            older.keep(cgroup, found.clone());
        }

        let kept = [1, 2, 3].map(|cgroup| older.of(cgroup).count());
        assert_eq!(kept, [3000, CONNECTIONS_MAX - 3000, 3000]);
    }
}
