//! The eBPF programs as the agent uses them: loads and attaches them, and reads and writes their
//! maps. [`pins`] lets them outlive the agent's process.

mod arrivals;
mod bpf;
mod commands;
mod connections;
mod error;
mod links;
mod maps;
pub mod pins;
mod programs;
mod redirects;
mod task_layout;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use aya::{Ebpf, EbpfLoader};
use aya_log::EbpfLogger;
use rustix::process::{Resource, Rlimit};
use slimfaas_ebpf::contract::{KernelSetting, map_names};

pub(crate) use self::arrivals::{ArrivalCounters, ThawReports};
use self::commands::TRACEPOINTS;
pub(crate) use self::commands::{CommandMap, KernelCommands};
pub(crate) use self::connections::ConnectionCounts;
pub use self::error::KernelError;
pub(crate) use self::maps::now;
pub use self::maps::{Forger, KernelCounters};
use self::pins::Pins;
pub use self::programs::LoadedProgram;
use self::programs::{ARRIVALS, AT_ROOT, Attachment, CONNECT, EXCHANGES, GUARD};
pub(crate) use self::redirects::{Handover, KernelRedirect};
use super::desired::{MapChange, MapContents};
pub use crate::denials::KernelDenial;

/// The maps that outlive the agent.
const PINNED: [&str; 20] = [
    map_names::CGROUPS,
    map_names::KNOWN,
    map_names::GUARDS,
    map_names::PORTS,
    map_names::RULES,
    map_names::SETTINGS,
    map_names::DENIALS,
    map_names::ADMITTED,
    map_names::KEYS,
    map_names::SOCKETS,
    map_names::COUNTERS,
    map_names::FORGERS,
    map_names::CONNECTIONS,
    map_names::CALLER_COUNTS,
    map_names::SOURCES,
    map_names::COUNTED,
    map_names::SAMPLES,
    map_names::COMMANDS,
    map_names::DESCENDANTS,
    map_names::COMMAND_COUNTS,
];

/// Arguments of [`Kernel::load`].
pub struct LoadOptions<'a> {
    /// The ELF object that `cargo xtask build-ebpf` builds.
    pub object: &'a [u8],
    /// Directory for pinning programs and maps. Without it they are removed when this process ends.
    pub pins: Option<Pins>,
    /// Loads the freezer's program too, which takes several seconds on older kernels.
    pub freezing: bool,
}

/// The cgroups to which the programs attach. The maps have the inode number and the path of each.
pub struct AttachPoints {
    /// The root of the node's cgroups.
    pub root: PathBuf,
    /// The cgroups below which connecting processes are identified.
    pub branches: BTreeMap<u64, PathBuf>,
    /// The parent cgroups of pods, which are guarded.
    pub parents: BTreeMap<u64, PathBuf>,
}

/// The loaded programs. Dropping it detaches what is not pinned.
pub struct Kernel {
    ebpf: Ebpf,
    maps: maps::Maps,
    log: EbpfLogger<ProgramLog>,
    links: links::ProgramLinks,
    /// Names of the links that failed on branches without pods, so that each is logged once.
    skipped_links: BTreeSet<String>,
    pub(crate) connections: ConnectionCounts,
    /// `None` unless [`Kernel::watch_commands`] has succeeded.
    pub(crate) commands: Option<KernelCommands>,
    pub(crate) redirects: redirects::Redirects,
}

impl Kernel {
    /// Loads the programs without attaching them. With pins, the maps of an earlier agent are
    /// reused with their contents.
    ///
    /// # Errors
    /// Fails if the object is invalid or incomplete, the kernel rejects it, or the maps cannot be
    /// pinned.
    pub fn load(options: LoadOptions<'_>) -> Result<Self, KernelError> {
        raise_locked_memory_limit();
        let mut ebpf = load_object(options.object, options.pins.as_ref())?;

        for program in programs::required().chain(EXCHANGES) {
            program.load(&mut ebpf)?;
        }
        if options.freezing {
            ARRIVALS.load(&mut ebpf)?;
        }

        let maps = maps::Maps::take(&mut ebpf)?;
        let log = EbpfLogger::init_with_logger(&mut ebpf, ProgramLog)
            .map_err(|error| KernelError::Log(Box::new(error)))?;
        Ok(Self {
            maps,
            log,
            connections: ConnectionCounts::take(&mut ebpf)?,
            redirects: redirects::Redirects::take(&mut ebpf)?,
            links: links::ProgramLinks::new(options.pins),
            skipped_links: BTreeSet::new(),
            commands: None,
            ebpf,
        })
    }

    /// Attaches all programs. Then detaches those of an earlier agent, wherever it attached them.
    ///
    /// Call it only once the maps are complete. After a change of their layout they start empty,
    /// and until this call the earlier programs keep enforcing with the earlier maps.
    ///
    /// # Errors
    /// Fails if a link cannot be created, pinned or removed. If attaching fails, the earlier
    /// programs stay and the new ones are removed.
    pub fn attach(&mut self, points: &AttachPoints) -> Result<(), KernelError> {
        if let Err(failure) = self.attach_all(points) {
            if let Err(error) = self.links.abandon() {
                tracing::error!(
                    %error,
                    "failed to detach new programs; old and new are both attached"
                );
            }
            return Err(failure);
        }

        self.links.remove_earlier()
    }

    fn attach_all(&mut self, points: &AttachPoints) -> Result<(), KernelError> {
        for program in programs::required() {
            check_hook_is_shared(program, &points.root)?;
        }

        self.reconcile_links(points)?;
        for program in AT_ROOT {
            let fd = program.fd(&self.ebpf)?;
            let link = links::attach(program, fd, &points.root)?;
            self.links.keep(program.name, program, link)?;
        }
        Ok(())
    }

    /// Attaches the programs to new branches and parents, and detaches them from former ones.
    ///
    /// # Errors
    /// Returns the first failure to attach or detach, after attempting every cgroup.
    /// A failure to attach to a branch without pods is only logged.
    pub fn reconcile_links(&mut self, points: &AttachPoints) -> Result<(), KernelError> {
        let mut result = self.guard(&points.parents);
        for program in CONNECT {
            let linked = self.reconcile_links_of(program, &points.branches, &points.parents);
            result = result.and(linked);
        }
        result
    }

    /// Attaches the guard program to the cgroups in `parents`, and detaches it from all others.
    /// `parents` maps the inode number of each parent cgroup of pods to its path. Cgroups that no
    /// longer exist are skipped.
    ///
    /// # Errors
    /// Returns the first failure to attach or detach, after attempting every cgroup.
    pub fn guard(&mut self, parents: &BTreeMap<u64, PathBuf>) -> Result<(), KernelError> {
        self.reconcile_links_of(GUARD, parents, parents)
    }

    /// Follows the requests and responses of exactly these pods, whose cgroups are below `root`.
    pub(crate) fn follow_exchanges(
        &mut self,
        root: &Path,
        pods: &BTreeMap<u64, PathBuf>,
    ) -> Result<(), KernelError> {
        for program in EXCHANGES {
            check_hook_is_shared(program, root)?;
            self.reconcile_links_of(program, pods, pods)?;
        }
        Ok(())
    }

    /// Starts to record the commands in running containers. Call it once, before [`Self::attach`].
    ///
    /// # Errors
    /// Fails if the kernel has no BTF or rejects the programs. The other programs do not need them.
    pub fn watch_commands(&mut self) -> Result<(), KernelError> {
        self.commands = Some(KernelCommands::start(&mut self.ebpf, &mut self.links)?);
        Ok(())
    }

    /// Attaches `program` to exactly `cgroups`. It must succeed on those that contain `parents`.
    fn reconcile_links_of(
        &mut self,
        program: Attachment,
        cgroups: &BTreeMap<u64, PathBuf>,
        parents: &BTreeMap<u64, PathBuf>,
    ) -> Result<(), KernelError> {
        let fd = program.fd(&self.ebpf)?;
        let prefix = format!("{}-", program.name);
        let desired_links: BTreeMap<String, &Path> = cgroups
            .iter()
            .map(|(inode, path)| (format!("{prefix}{inode}"), path.as_path()))
            .collect();

        self.skipped_links
            .retain(|link| !link.starts_with(&prefix) || desired_links.contains_key(link));

        let mut first_error = None;
        for (link, path) in &desired_links {
            if self.links.has(link) {
                continue;
            }
            let attached = links::attach(program, fd, path);
            if let Err(error) = attached.and_then(|opened| self.links.keep(link, program, opened))
                && !error.is_cgroup_gone()
            {
                if parents.values().any(|parent| parent.starts_with(path)) {
                    first_error.get_or_insert(error);
                } else if self.skipped_links.insert(link.clone()) {
                    tracing::warn!(
                        %error,
                        cgroup = %path.display(),
                        "skipped a cgroup without pods; its processes count as external"
                    );
                }
            }
        }

        for link in self.links.with_prefix(&prefix) {
            if desired_links.contains_key(&link) {
                continue;
            }
            if let Err(error) = self.links.remove(&link) {
                first_error.get_or_insert(KernelError::program(program.name, "detach", error));
            }
        }

        first_error.map_or(Ok(()), Err)
    }

    /// Takes the maps and the program that the freezer needs. Call it only once.
    pub(crate) fn take_arrivals(&mut self) -> Result<(ArrivalCounters, ThawReports), KernelError> {
        ArrivalCounters::take(&mut self.ebpf, self.connections.clone())
    }

    /// Reads the current contents of the maps.
    ///
    /// # Errors
    /// Fails if a map cannot be read.
    pub fn read(&self) -> Result<MapContents, KernelError> {
        self.maps.read()
    }

    /// Applies changes in order.
    ///
    /// # Errors
    /// Stops at the first write that fails, for example to a full map. [`Kernel::read`] shows which
    /// changes took effect.
    pub fn apply(&mut self, changes: &[MapChange]) -> Result<(), KernelError> {
        changes
            .iter()
            .try_for_each(|change| self.maps.apply(*change))
    }

    /// Closes unclassified pods to all but the node for this time from now, replacing any earlier
    /// deadline.
    ///
    /// # Errors
    /// Fails if the map cannot be written.
    pub fn hold_unclassified(&mut self, time: Duration) -> Result<(), KernelError> {
        let until = now().saturating_add(time).as_nanos();
        self.maps.set(
            KernelSetting::HoldUntil,
            u64::try_from(until).unwrap_or(u64::MAX),
        )
    }

    /// Enables or disables the programs' rate-limited log of dropped connections.
    ///
    /// # Errors
    /// Fails if the map cannot be written.
    pub fn set_logging(&mut self, is_enabled: bool) -> Result<(), KernelError> {
        self.maps.set(KernelSetting::Logging, is_enabled.into())
    }

    pub(crate) fn print_log(&mut self) {
        self.log.flush();
    }

    /// Returns the recent denials, sorted by function, caller, port and outcome.
    ///
    /// # Errors
    /// Fails if the map cannot be read.
    pub fn denials(&self) -> Result<Vec<KernelDenial>, KernelError> {
        self.maps.denials()
    }

    /// Reads the programs' counters, summed over all CPUs.
    ///
    /// # Errors
    /// Fails if the map cannot be read.
    pub fn counters(&self) -> Result<KernelCounters, KernelError> {
        self.maps.counters()
    }

    /// Returns the recent sources of forged tags, sorted by address.
    ///
    /// # Errors
    /// Fails if the map cannot be read.
    pub fn forgers(&self) -> Result<Vec<Forger>, KernelError> {
        self.maps.forgers()
    }

    /// Returns the verifier's statistics of the loaded programs.
    ///
    /// # Errors
    /// Fails if the kernel rejects the query.
    pub fn programs(&self) -> Result<Vec<LoadedProgram>, KernelError> {
        programs::required()
            .chain([ARRIVALS])
            .chain(EXCHANGES)
            .chain(TRACEPOINTS.map(|(name, _)| Attachment::tracepoint(name)))
            .filter(|program| program.fd(&self.ebpf).is_ok())
            .map(|program| program.statistics(&self.ebpf))
            .collect()
    }
}

/// Before Linux 5.11 maps count as locked memory, which containers may have little of.
fn raise_locked_memory_limit() {
    let unlimited = Rlimit {
        current: None,
        maximum: None,
    };
    // If the limit stays too low, loading fails with a better error.
    let _ = rustix::process::setrlimit(Resource::Memlock, unlimited);
}

/// Parses the ELF object, and creates its maps or opens the pinned ones.
fn load_object(object: &[u8], pins: Option<&Pins>) -> Result<Ebpf, KernelError> {
    let mut loader = EbpfLoader::new();
    if let Some(pins) = pins {
        let dir = pins.maps()?;
        for name in PINNED {
            loader.map_pin_path(name, dir.join(name));
        }
    }
    Ok(loader.load(object).map_err(Box::new)?)
}

/// Counts all programs that are attached directly to a cgroup, at the hooks that this agent uses.
/// Its own are two on the root, two on each branch, and one on the parent of all pods.
///
/// # Errors
/// Fails if the cgroup cannot be opened or queried.
pub fn attached_programs(cgroup: &Path) -> Result<usize, KernelError> {
    let file = File::open(cgroup).map_err(|error| KernelError::cgroup(cgroup, error))?;

    let mut count = 0;
    for program in programs::required() {
        let hook = bpf::query(file.as_fd(), program.attach_type)
            .map_err(|error| KernelError::cgroup(cgroup, error))?;
        count += hook.programs;
    }
    Ok(count)
}

/// Fails with [`KernelError::ExclusiveHook`] if the connect programs would override one on `root`.
pub(crate) fn check_connect_hooks_are_shared(root: &Path) -> Result<(), KernelError> {
    CONNECT
        .into_iter()
        .try_for_each(|program| check_hook_is_shared(program, root))
}

/// Fails if a program on `root` would no longer run for the cgroups to which `program` is attached.
fn check_hook_is_shared(program: Attachment, root: &Path) -> Result<(), KernelError> {
    let hook = File::open(root)
        .and_then(|file| bpf::query(file.as_fd(), program.attach_type))
        .map_err(|error| KernelError::cgroup(root, error))?;

    if hook.is_exclusive {
        return Err(KernelError::ExclusiveHook {
            name: program.name,
            path: root.to_owned(),
        });
    }
    Ok(())
}

struct ProgramLog;

impl log::Log for ProgramLog {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        tracing::info!(program = record.target(), "{}", record.args());
    }

    fn flush(&self) {}
}
