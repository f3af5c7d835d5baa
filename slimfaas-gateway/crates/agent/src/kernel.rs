//! The eBPF programs as the agent uses them: loads and attaches them, and reads and writes their
//! maps.

mod arrivals;
mod connections;
mod error;
mod links;
mod maps;
mod redirects;

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub(crate) use arrivals::{ArrivalCounters, ThawReports};
use aya::programs::{CgroupSkb, CgroupSockAddr, CgroupSockopt, Program, SockOps};
use aya::{Ebpf, EbpfLoader};
use aya_log::EbpfLogger;
pub(crate) use connections::{CallerCounts, ConnectionCounts};
pub use error::KernelError;
pub(crate) use maps::now;
pub use maps::{Forger, KernelCounters};

pub use crate::denials::KernelDenial;
use rustix::process::{Resource, Rlimit};
use slimfaas_ebpf::contract::{KernelSetting, map_names, program_names};

use super::bpf;
use super::desired::{MapChange, MapContents};
use super::pins::Pins;

/// The maps that outlive the agent.
const PINNED: [&str; 15] = [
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
    map_names::CALLERS,
    map_names::COUNTED,
];

/// A program's name, with its `enum bpf_attach_type`.
type Attachment = (&'static str, u32);

/// The programs that attach to the root of the cgroup hierarchy.
const EVERYWHERE: [Attachment; 4] = [
    (program_names::SOCK_OPS, 3),
    (program_names::CONNECT4, 10),
    (program_names::CONNECT6, 11),
    (program_names::GETSOCKOPT, 21),
];
/// The guard program. It attaches to the parent of all pods, so it is in place before a new pod
/// starts.
const GUARD: Attachment = (program_names::GUARD, 0);
/// The program that counts arrivals. It attaches only to pods that may be frozen.
const ARRIVALS: Attachment = (program_names::ARRIVALS, 0);

/// Arguments of [`Kernel::load`].
pub struct LoadOptions<'a> {
    /// The ELF object that `cargo xtask build-ebpf` builds.
    pub object: &'a [u8],
    /// Directory for pinning programs and maps. Without it they are removed when this process ends.
    pub pins: Option<Pins>,
    /// Loads the freezer's program too, which takes several seconds on older kernels.
    pub freezing: bool,
}

/// The loaded programs. Dropping it detaches what is not pinned.
pub struct Kernel {
    ebpf: Ebpf,
    maps: maps::Maps,
    log: EbpfLogger<ProgramLog>,
    links: links::CgroupLinks,
    pub(crate) connections: ConnectionCounts,
    pub(crate) redirects: redirects::Redirects,
}

/// The verifier's statistics of one eBPF program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadedProgram {
    /// Name of the program in the ELF object.
    pub name: &'static str,
    /// Size in 8-byte instructions, after the verifier's rewrites.
    pub instructions: u32,
    /// Instructions that the verifier processed, over all paths; its limit is a million. `None`
    /// before Linux 5.16.
    pub verified_instructions: Option<u32>,
}

impl Kernel {
    /// Loads the programs without attaching them. With pins, the maps of an earlier agent are
    /// reused with their contents.
    ///
    /// # Errors
    /// Fails if the object is invalid or incomplete, the kernel rejects it, or the maps cannot be
    /// pinned.
    pub fn load(options: LoadOptions<'_>) -> Result<Self, KernelError> {
        // Before Linux 5.11 maps count as locked memory, which containers may have little of. If
        // this fails, so does loading, with a better error.
        let unlimited = Rlimit {
            current: None,
            maximum: None,
        };
        let _kept = rustix::process::setrlimit(Resource::Memlock, unlimited);
        let mut loader = EbpfLoader::new();
        // The programs use none of the kernel's types, so they load without its BTF.
        loader.btf(None);
        if let Some(pins) = &options.pins {
            let dir = pins.maps()?;
            for name in PINNED {
                loader.map_pin_path(name, dir.join(name));
            }
        }
        let mut ebpf = loader.load(options.object).map_err(KernelError::load)?;
        for (name, _) in programs().chain(options.freezing.then_some(ARRIVALS)) {
            let program = ebpf.program_mut(name).ok_or(KernelError::Missing(name))?;
            load_program(program).map_err(|error| KernelError::program(name, "load", error))?;
        }
        let maps = maps::Maps::take(&mut ebpf)?;
        let log = EbpfLogger::init_with_logger(&mut ebpf, ProgramLog)
            .map_err(|error| KernelError::Log(error.to_string()))?;
        let (connections, redirects) = (
            ConnectionCounts::take(&mut ebpf)?,
            redirects::Redirects::take(&mut ebpf)?,
        );
        Ok(Self {
            ebpf,
            maps,
            log,
            links: links::CgroupLinks::new(options.pins),
            connections,
            redirects,
        })
    }

    /// Attaches the guard as [`Kernel::guard`] does, and the other programs to a cgroup and all
    /// below it. Then detaches the programs of an earlier agent.
    ///
    /// Call it only once the maps are complete. After a change of their layout they start empty,
    /// and until this call the earlier programs keep enforcing with the earlier maps.
    ///
    /// # Errors
    /// Fails if a link cannot be created, pinned or removed. If attaching fails, the earlier
    /// programs stay and the new ones are removed.
    pub fn attach(
        &mut self,
        root: &Path,
        parents: &BTreeMap<u64, PathBuf>,
    ) -> Result<(), KernelError> {
        self.guard(parents).and_then(|()| self.attach_everywhere(root)).inspect_err(|_| {
            if let Err(error) = self.links.abandon() {
                tracing::error!(%error, "failed to detach new programs; old and new are both attached");
            }
        })?;
        self.links.remove_earlier()
    }

    fn attach_everywhere(&mut self, root: &Path) -> Result<(), KernelError> {
        EVERYWHERE.into_iter().try_for_each(|attachment| {
            let what = attachable(&self.ebpf, attachment)?;
            self.links.add(what.name.to_owned(), what, root)
        })
    }

    /// Attaches the guard to exactly these parents of pods, by inode number; skips those that no
    /// longer exist.
    ///
    /// # Errors
    /// Returns the first failure to attach or detach, after attempting every cgroup.
    pub fn guard(&mut self, parents: &BTreeMap<u64, PathBuf>) -> Result<(), KernelError> {
        let what = attachable(&self.ebpf, GUARD)?;
        let prefix = format!("{}-", what.name);
        let wanted: BTreeMap<String, &Path> = parents
            .iter()
            .map(|(id, path)| (format!("{prefix}{id}"), path.as_path()))
            .collect();
        let mut result = Ok(());
        for (link, path) in &wanted {
            if !self.links.has(link) {
                result = result.and(
                    self.links
                        .add(link.clone(), what, path)
                        .or_else(KernelError::unless_gone),
                );
            }
        }
        for link in self.links.with_prefix(&prefix) {
            if !wanted.contains_key(&link) {
                let fail = |source| KernelError::Link {
                    name: what.name,
                    operation: "detach",
                    source,
                };
                result = result.and(self.links.remove(&link).map_err(fail));
            }
        }
        result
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

    fn is_loaded(&self, name: &'static str) -> bool {
        program(&self.ebpf, name).is_ok_and(|program| program.fd().is_ok())
    }

    /// Returns the verifier's statistics of the loaded programs.
    ///
    /// # Errors
    /// Fails if the kernel rejects the query.
    pub fn programs(&self) -> Result<Vec<LoadedProgram>, KernelError> {
        let info = |(name, _)| {
            let info = program(&self.ebpf, name)?
                .info()
                .map_err(|error| KernelError::program(name, "query", error))?;
            Ok(LoadedProgram {
                name,
                instructions: info.size_translated().unwrap_or(0) / 8,
                verified_instructions: info.verified_instruction_count(),
            })
        };
        let loaded = programs()
            .chain([ARRIVALS])
            .filter(|(name, _)| self.is_loaded(name));
        loaded.map(info).collect()
    }
}

fn programs() -> impl Iterator<Item = Attachment> {
    EVERYWHERE.into_iter().chain([GUARD])
}

/// Counts all programs that are attached directly to a cgroup, at the hooks that this agent uses.
/// Its own are four on the root, and one on the parent of all pods.
///
/// # Errors
/// Fails if the cgroup cannot be opened or queried.
pub fn attached_programs(cgroup: &Path) -> Result<usize, KernelError> {
    let fail = |source| KernelError::Cgroup {
        path: cgroup.to_owned(),
        source,
    };
    let file = File::open(cgroup).map_err(fail)?;
    let count = |(_, attach_type)| bpf::count_attached(file.as_fd(), attach_type).map_err(fail);
    programs().map(count).sum()
}

fn program<'a>(ebpf: &'a Ebpf, name: &'static str) -> Result<&'a Program, KernelError> {
    ebpf.program(name).ok_or(KernelError::Missing(name))
}

fn attachable(
    ebpf: &Ebpf,
    (name, attach_type): Attachment,
) -> Result<links::Attachable<'_>, KernelError> {
    let program = program(ebpf, name)?
        .fd()
        .map_err(|error| KernelError::program(name, "find", error))?;
    Ok(links::Attachable {
        name,
        program: program.as_fd(),
        attach_type,
    })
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

fn load_program(program: &mut Program) -> Result<(), aya::programs::ProgramError> {
    match program {
        Program::CgroupSockAddr(program) => CgroupSockAddr::load(program),
        Program::SockOps(program) => SockOps::load(program),
        Program::CgroupSockopt(program) => CgroupSockopt::load(program),
        Program::CgroupSkb(program) => CgroupSkb::load(program),
        _ => Err(aya::programs::ProgramError::UnexpectedProgramType),
    }
}
