//! Reads from the kernel who uses the pods of this node and which of them are busy, and keeps room
//! in its maps.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use slimfaas_ebpf::contract::{COMMANDS_PER_POD, PortFlags, PortKey};
use slimfaas_model::access::visibility::CallerSelector;
use slimfaas_model::agent::{PodConnections, PodWork, WorkKind};
use slimfaas_model::share::Tally;
use slimfaas_model::time::duration::millis;
use slimfaas_platform::clock;

use crate::api_server::objects::{NodePod, PidNamespace, PodAccess};
use crate::commands::ContainerCommands;
use crate::connections::{self, CallerCounts, CallerKey, CallerUses, CallingWorkload, PodCallers};
use crate::cpu::{self, CpuMeter};
use crate::kernel::{self, CommandMap, ConnectionCounts, Kernel, KernelCommands, KernelError};
use crate::limits::{AgentLimit, ExceededLimits};
use crate::observed::{CgroupId, ObservedState, PodCgroup};
use crate::older::{self, OlderConnections};
use crate::policy::NodePolicy;
use crate::{cgroups, probes, requests};

/// Time for which the requests to a namespace are not sampled after they have crowded out others.
const CROWDING_PAUSE: Duration = Duration::from_secs(600);

/// Maximum number of threads of one namespace whose waits for a CPU are read. Each takes one file.
const THREADS_MAX: usize = 2048;
/// Maximum number of processes of one namespace that are listed. Each takes one file.
const PROCESSES_MAX: usize = 2048;

type LocalPods<'a> = BTreeMap<CgroupId, &'a NodePod>;

#[derive(Default)]
pub(crate) struct UseSampler {
    callers: PodCallers,
    older: OlderConnections,
    commands: CommandReading,
    descendants: CommandReading,
    /// The kernel records the commands in containers.
    has_command_programs: bool,
    /// The last list of processes of each pod whose commands the kernel does not record.
    listings: BTreeMap<CgroupId, ProcessListing>,
    cpu_meters: BTreeMap<CgroupId, CpuMeter>,
    /// The end of each namespace's [`CROWDING_PAUSE`].
    unsampled_until: BTreeMap<Arc<str>, Duration>,
    /// The programs that follow requests are attached to all pods that need them.
    is_following: bool,
    /// The limits that were exceeded since the main loop last took them.
    pub(crate) exceeded: ExceededLimits,
}

impl UseSampler {
    /// `monitors` keep no pod awake.
    pub(crate) fn new(monitors: Vec<CallerSelector>) -> Self {
        Self {
            callers: PodCallers::new(monitors),
            ..Self::default()
        }
    }

    /// Returns whether the last [`Self::follow`] has succeeded.
    pub(crate) fn is_following(&self) -> bool {
        self.is_following
    }

    /// Makes the kernel count and follow the connections of the current pods.
    pub(crate) fn follow(
        &mut self,
        kernel: &mut Kernel,
        observed: &ObservedState,
        cgroup_root: &Path,
    ) -> Result<(), KernelError> {
        let followed = followed_pods(observed);
        let cgroups = observed.cgroups.pods.values();
        let existing: BTreeSet<_> = cgroups.map(|cgroup| cgroup.id).collect();
        self.cpu_meters
            .retain(|cgroup, _| followed.contains_key(cgroup));

        self.is_following = false;
        let counts = &kernel.connections;
        counts.reconcile(followed.keys().copied(), |cgroup| {
            existing.contains(&cgroup)
        })?;
        self.select_sampled(counts, observed)?;
        kernel.follow_exchanges(cgroup_root, &followed)?;
        self.is_following = true;
        Ok(())
    }

    /// Samples requests only in pods that have opted in.
    fn select_sampled(
        &mut self,
        counts: &ConnectionCounts,
        observed: &ObservedState,
    ) -> Result<(), KernelError> {
        self.unsampled_until
            .retain(|_, until| kernel::now() < *until);
        let pods = reported_pods(observed)
            .filter(|(pod, _)| !self.unsampled_until.contains_key(&pod.owner.namespace))
            .map(|(_, cgroup)| cgroup.id);
        counts.set_sampled(&pods.collect())
    }

    /// Returns a report on each pod of a function or a member.
    pub(crate) fn sample(
        &mut self,
        kernel: &Kernel,
        observed: &ObservedState,
        policy: &NodePolicy,
    ) -> Result<Vec<PodConnections>, KernelError> {
        let pods: LocalPods<'_> = observed
            .local_pods()
            .filter_map(|(pod, cgroup)| Some((cgroup?.id, pod)))
            .collect();
        let counts = &kernel.connections;
        let now = kernel::now();

        let (mut reading, mut uses) = self.read_callers(counts, &pods)?;
        if !self.unsampled_until.is_empty() {
            self.select_sampled(counts, observed)?;
        }
        self.evict_callers(counts, &pods, &mut reading)?;
        self.older.update(reported_pods(observed), counts, now);
        let uncounted = self.add_older_connections(observed, policy, &mut reading);
        self.add_overflows(&pods, &mut reading);
        if let Some(commands) = &kernel.commands {
            self.read_commands(commands, observed, &pods)?;
        }
        self.has_command_programs = kernel.commands.is_some();
        self.list_processes(observed, now);
        let listed = self
            .listings
            .iter()
            .filter(|(_, listing)| listing.has_command)
            .map(|(cgroup, _)| cgroup);
        for cgroup in self.commands.pods.iter().chain(listed) {
            let callers = reading.entry(*cgroup).or_default();
            callers.entry(CallerKey::Command).or_default().open += 1;
        }
        self.callers.update(
            reading,
            &pods,
            |caller| identify(caller, observed, policy),
            now,
        );

        for (pod, caller) in self.callers.expired(now) {
            // A running member may be connecting just now, and would then count as untracked.
            if !policy.members.contains_key(&caller) {
                counts.remove_caller(pod, caller)?;
            }
        }

        let booted_at = clock::unix_millis().saturating_sub(millis(kernel::now()));
        let mut threads = Tally::default();
        let mut activities = Tally::default();
        let mut reports = Vec::new();
        for (pod, cgroup) in reported_pods(observed) {
            let Ok(mut total) = counts.read(cgroup.id) else {
                continue;
            };
            total.direct = total.direct.wrapping_add(uncounted.held(&cgroup.id));
            let mut report = self.callers.report(pod, cgroup.id, total, now);
            report.work = self.measure_work(pod, cgroup, &mut threads, now);
            report.example = self.callers.update_example(cgroup.id, &mut uses, booted_at);
            if let Some(limit) = connections::limit_members(&mut report) {
                self.record(limit, pod);
            }
            if let Some(limit) = connections::limit_activities(&mut report, &mut activities) {
                self.record(limit, pod);
            }
            reports.push(report);
        }
        Ok(reports)
    }

    /// Reads the connections of each caller, without the requests of monitors.
    fn read_callers(
        &mut self,
        counts: &ConnectionCounts,
        pods: &LocalPods<'_>,
    ) -> Result<(CallerCounts, CallerUses), KernelError> {
        let began_at = nanos_now();
        let mut reading = counts.callers()?;
        let read_during = began_at..=nanos_now();

        // Without the programs, a connection would stay idle whatever it carries.
        if !self.is_following {
            for caller in reading.values_mut().flat_map(BTreeMap::values_mut) {
                caller.idle = 0;
            }
        }

        let samples = counts.samples()?;
        let sampled_pods = samples
            .iter()
            .filter_map(|sample| pods.get(&sample.slot.pod));
        if let Some(namespace) =
            requests::crowding_namespace(sampled_pods.map(|pod| &pod.owner.namespace))
        {
            self.unsampled_until
                .insert(Arc::clone(namespace), kernel::now() + CROWDING_PAUSE);
            self.exceeded
                .insert(AgentLimit::MonitorRequests, Arc::clone(namespace));
        }

        let rules_of = |pod| Some(&pods.get(&pod)?.access.as_ref()?.monitors);
        let classified = requests::classify(&samples, &mut reading, &read_during, rules_of);
        for slot in classified.finished {
            counts.remove_sample(slot)?;
        }
        for pod in classified.crowded.iter().filter_map(|pod| pods.get(pod)) {
            self.record(AgentLimit::MonitorRequests, pod);
        }
        Ok((reading, classified.uses))
    }

    /// Keeps room in the kernel's map of callers, at the expense of the namespace that uses most of
    /// it. All connections to its pods then count as use, so none of them is stopped too early.
    fn evict_callers(
        &mut self,
        counts: &ConnectionCounts,
        pods: &LocalPods<'_>,
        reading: &mut CallerCounts,
    ) -> Result<(), KernelError> {
        let namespaces = pods
            .iter()
            .map(|(cgroup, pod)| (&pod.owner.namespace, *cgroup));
        let Some(namespace) = connections::crowding_namespace(reading, namespaces) else {
            return Ok(());
        };

        for (cgroup, pod) in pods {
            if pod.owner.namespace == *namespace
                && let Some(callers) = reading.get_mut(cgroup)
            {
                for caller in std::mem::take(callers).into_keys() {
                    counts.remove_caller(*cgroup, caller)?;
                }
                let untracked = connections::untracked(counts.read(*cgroup)?, callers);
                callers.insert(CallerKey::UNTRACKED, untracked);
                self.record(AgentLimit::Callers, pod);
            }
        }
        Ok(())
    }

    /// Adds the connections that the kernel has not adopted yet, as busy ones. Returns their number
    /// for each pod.
    fn add_older_connections(
        &self,
        observed: &ObservedState,
        policy: &NodePolicy,
        reading: &mut CallerCounts,
    ) -> Tally<CgroupId> {
        let mut added = Tally::default();
        for (cgroup, callers) in reading {
            let listed = self.older.of(*cgroup).filter_map(|(ip, port, age)| {
                let flags = policy.maps.ports.get(&PortKey::new(*cgroup, port));
                let is_passive = flags.is_some_and(|flags| flags.has(PortFlags::NO_CALLS));
                (!is_passive).then_some((ip, age))
            });
            let uncounted = older::uncounted(listed, callers, |caller| {
                identify(caller, observed, policy).map(|workload| workload.owner)
            });

            for (ip, count) in uncounted {
                // Even an empty entry keeps the caller's workload known once its pod has gone.
                let counts = callers.entry(CallerKey::Address(ip)).or_default();
                // A gateway knows its own calls.
                let is_gateway = observed
                    .pods
                    .at_address(ip)
                    .any(|pod| observed.installation_of(pod).is_some());
                if !is_gateway {
                    let open = connections::open_count(counts.open).saturating_add(count);
                    counts.open = open.into();
                    added.add(*cgroup, u64::from(count));
                }
            }
        }
        added
    }

    /// Adds a busy connection to each pod whose older connections are too many to keep.
    fn add_overflows(&mut self, pods: &LocalPods<'_>, reading: &mut CallerCounts) {
        for (cgroup, pod) in pods {
            if self.older.overflows(*cgroup) {
                let callers = reading.entry(*cgroup).or_default();
                callers.entry(CallerKey::UNTRACKED).or_default().open += 1;
                self.record(AgentLimit::Callers, pod);
            }
        }
    }

    /// Finds the containers in which a person runs a command, and the processes that commands have
    /// left behind.
    fn read_commands(
        &mut self,
        kernel: &KernelCommands,
        observed: &ObservedState,
        pods: &LocalPods<'_>,
    ) -> Result<(), KernelError> {
        let exceeded = &mut self.exceeded;
        self.commands.read(
            &kernel.running,
            StartHooks::Included,
            observed,
            pods,
            exceeded,
        )?;

        if self.descendants.read_at + cpu::WINDOW <= kernel::now() {
            self.descendants.read(
                &kernel.descendants,
                StartHooks::Excluded,
                observed,
                pods,
                exceeded,
            )?;
        }
        Ok(())
    }

    /// Lists the processes of the pods that need it, once in each [`cpu::WINDOW`].
    fn list_processes(&mut self, observed: &ObservedState, now: Duration) {
        let mut former = std::mem::take(&mut self.listings);
        let mut listed = Tally::<Arc<str>, usize>::default();

        for (pod, cgroup) in reported_pods(observed) {
            let Some(access) = &pod.access else { continue };
            if self.kernel_records_commands(cgroup.id, access) {
                continue;
            }

            let room = PROCESSES_MAX.saturating_sub(listed.held(&pod.owner.namespace));
            let listing = match former.remove(&cgroup.id) {
                Some(listing) if now < listing.read_at + cpu::WINDOW => listing,
                _ => ProcessListing::read(&cgroup.path, access, room, now),
            };
            if listing.work == Some(WorkKind::Unobserved) {
                self.record(AgentLimit::Commands, pod);
            }
            listed.add(Arc::clone(&pod.owner.namespace), listing.process_count);
            self.listings.insert(cgroup.id, listing);
        }
    }

    /// Returns whether the kernel's maps have all commands of a pod, and their descendants.
    fn kernel_records_commands(&self, cgroup: CgroupId, access: &PodAccess) -> bool {
        let has_overflowed = self.commands.overflowed.contains(&cgroup)
            || self.descendants.overflowed.contains(&cgroup);

        // The kernel recognizes a command by the first process of its PID namespace.
        self.has_command_programs
            && access.pid_namespace == PidNamespace::Container
            && !has_overflowed
    }

    /// Returns the work that a person may have left in a pod.
    fn leftover_work(&self, pod: &NodePod, cgroup: CgroupId) -> Option<WorkKind> {
        // A debug container can outlive its user's session, so it does not count as use.
        let is_debugged = pod.access.as_ref().is_some_and(|access| access.is_debugged);
        if is_debugged || self.descendants.pods.contains(&cgroup) {
            return Some(WorkKind::Process);
        }
        self.listings.get(&cgroup)?.work
    }

    /// Returns whether a pod is busy, and adds its threads to those of its namespace. Its cgroup is
    /// read only once in each [`cpu::WINDOW`].
    fn measure_work(
        &mut self,
        pod: &NodePod,
        cgroup: &PodCgroup,
        threads: &mut Tally<Arc<str>, usize>,
        now: Duration,
    ) -> PodWork {
        // The pod's start is no work, but a job may fail its readiness probe later.
        let meter = self.cpu_meters.get(&cgroup.id);
        if meter.map_or(pod.is_ready, |meter| meter.is_due(now)) {
            let threads_max = THREADS_MAX.saturating_sub(threads.held(&pod.owner.namespace));
            self.read_cpu(pod, cgroup, threads_max, now);
        }

        let meter = self.cpu_meters.get(&cgroup.id);
        if let Some(meter) = meter {
            threads.add(Arc::clone(&pod.owner.namespace), meter.thread_count());
        }
        if let Some(kind) = self.leftover_work(pod, cgroup.id) {
            return PodWork::Busy(kind);
        }
        meter.map_or(PodWork::Unmeasured, CpuMeter::work)
    }

    fn read_cpu(&mut self, pod: &NodePod, cgroup: &PodCgroup, threads_max: usize, now: Duration) {
        let procfs = Path::new("/proc");
        let Some(mut reading) = cgroups::read_cpu(&cgroup.path, procfs, threads_max) else {
            return;
        };
        if reading.threads.len() == threads_max {
            self.record(AgentLimit::Threads, pod);
        } else if let Some(access) = &pod.access
            && !access.probe_timeout.is_zero()
        {
            cgroups::exclude_probes(&mut reading, &cgroup.path, procfs, access.probe_timeout);
        }

        match self.cpu_meters.entry(cgroup.id) {
            Entry::Occupied(mut meter) => meter.get_mut().record(reading, now),
            Entry::Vacant(slot) => {
                slot.insert(CpuMeter::new(reading, now));
            }
        }
    }

    fn record(&mut self, limit: AgentLimit, pod: &NodePod) {
        self.exceeded
            .insert(limit, Arc::clone(&pod.owner.namespace));
    }
}

/// The signs of `kubectl exec` in one list of a pod's processes.
struct ProcessListing {
    read_at: Duration,
    /// The pod's part of its namespace's [`PROCESSES_MAX`].
    process_count: usize,
    has_command: bool,
    work: Option<WorkKind>,
}

impl ProcessListing {
    /// Lists the processes in the cgroup of a `pod`. One with more than `count_max` is busy.
    fn read(pod: &Path, access: &PodAccess, count_max: usize, now: Duration) -> Self {
        let procfs = Path::new("/proc");
        let containers = cgroups::list_processes(pod, procfs, count_max);
        let (Some(containers), Some(uptime)) = (containers, cgroups::read_uptime(procfs)) else {
            return Self {
                read_at: now,
                process_count: count_max,
                has_command: false,
                work: Some(WorkKind::Unobserved),
            };
        };

        // With `hostPID`, the runtime adopts the pod's daemons, which then look like commands.
        let timeout = access.probe_timeout;
        let has_command = access.pid_namespace != PidNamespace::Node
            && probes::has_command(&containers, timeout, uptime);
        let has_leftover = containers
            .iter()
            .any(|container| probes::has_leftover(container, timeout, uptime));

        Self {
            read_at: now,
            process_count: containers.iter().map(Vec::len).sum(),
            has_command,
            work: has_leftover.then_some(WorkKind::Process),
        }
    }
}

/// Whether the processes of `postStart` commands count.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StartHooks {
    Included,
    /// A daemon that a hook has left behind would delay every stop.
    Excluded,
}

/// The last reading of a [`CommandMap`].
#[derive(Default)]
struct CommandReading {
    read_at: Duration,
    /// The pod of each container with a process that is too old for a probe.
    pods: Vec<CgroupId>,
    /// The pods that have ever used up their share of the map. The map never gets a process that
    /// found no room.
    overflowed: BTreeSet<CgroupId>,
    /// The pod of each container in the map; `None` if it is not a pod of this node.
    container_pods: BTreeMap<CgroupId, Option<CgroupId>>,
}

impl CommandReading {
    /// Reads `map` again, and records the pods that have used up their share.
    fn read(
        &mut self,
        map: &CommandMap,
        hooks: StartHooks,
        observed: &ObservedState,
        pods: &LocalPods<'_>,
        exceeded: &mut ExceededLimits,
    ) -> Result<(), KernelError> {
        let now = kernel::now();
        let mut containers = ContainerCommands::group(map.read()?);
        // Most probes end before their pod has to be found.
        containers.retain(|_, commands| commands.outlasts_probe(Duration::ZERO, now));
        self.container_pods
            .retain(|container, _| containers.contains_key(container));

        let booted_at = Duration::from_millis(clock::unix_millis()).saturating_sub(now);
        self.pods.clear();
        self.overflowed.retain(|cgroup| pods.contains_key(cgroup));
        let mut entries = Tally::<CgroupId, usize>::default();
        for (container, mut commands) in containers {
            let entry = self.container_pods.entry(container);
            let cgroup = *entry.or_insert_with(|| find_pod(observed, container));
            let Some((cgroup, pod)) = cgroup.and_then(|id| pods.get_key_value(&id)) else {
                continue;
            };

            entries.add(*cgroup, commands.count());
            if entries.held(cgroup) >= COMMANDS_PER_POD as usize {
                self.overflowed.insert(*cgroup);
                exceeded.insert(AgentLimit::Commands, Arc::clone(&pod.owner.namespace));
            }
            let Some(access) = &pod.access else { continue };
            if hooks == StartHooks::Excluded {
                commands.remove_hooks(&access.hook_starts, booted_at);
            }
            if commands.outlasts_probe(access.probe_timeout, now) {
                self.pods.push(*cgroup);
            }
        }
        self.read_at = now;
        Ok(())
    }
}

/// Returns the reported pods, and those that may join a group: only its past tells an idle
/// connection from a silent session.
fn followed_pods(observed: &ObservedState) -> BTreeMap<CgroupId, PathBuf> {
    let candidates = observed.group_candidates();
    let reported = reported_pods(observed).map(|(_, cgroup)| cgroup);

    candidates
        .chain(reported)
        .map(|cgroup| (cgroup.id, cgroup.path.clone()))
        .collect()
}

/// Returns the pods of functions and members whose traffic the node's kernel sees.
fn reported_pods(observed: &ObservedState) -> impl Iterator<Item = (&NodePod, &PodCgroup)> {
    observed.local_pods().filter_map(|(pod, cgroup)| {
        if pod.access.as_ref()?.is_sandboxed {
            return None;
        }
        Some((pod, cgroup?))
    })
}

fn identify(
    caller: CallerKey,
    observed: &ObservedState,
    policy: &NodePolicy,
) -> Option<CallingWorkload> {
    let owner = match caller {
        CallerKey::Workload(identity) => policy.workloads.get(&identity)?,
        CallerKey::Address(ip) => &observed.pods.at_address(ip).next()?.owner,
        CallerKey::Command => return None,
    };
    Some(CallingWorkload {
        owner: owner.clone(),
        member: policy.members.get(&caller).cloned(),
    })
}

fn find_pod(observed: &ObservedState, container: CgroupId) -> Option<CgroupId> {
    let mut pods = observed.cgroups.pods.values();
    let pod = pods.find(|pod| cgroups::has_container(&pod.path, container))?;
    Some(pod.id)
}

fn nanos_now() -> u64 {
    kernel::now().as_nanos().try_into().unwrap_or(u64::MAX)
}
