//! The programs that record the commands in running containers, and their maps.

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::{fs, io};

use aya::Ebpf;
use aya::maps::{Array, MapData};
use slimfaas_ebpf::contract::{COMMANDS_MAX, ExecCommand, TaskLayout, map_names, program_names};

use super::error::KernelError;
use super::links::ProgramLinks;
use super::maps::{KernelMap, take};
use super::programs::Attachment;
use super::{bpf, task_layout};

const KERNEL_BTF: &str = "/sys/kernel/btf/vmlinux";

/// The end of commands comes first, so that none is recorded for good.
pub(super) const TRACEPOINTS: [(&str, &CStr); 3] = [
    (program_names::COMMAND_END, c"sched_process_exit"),
    (program_names::COMMAND_FORK, c"sched_process_fork"),
    (program_names::COMMAND_START, c"sched_process_exec"),
];

pub(crate) struct KernelCommands {
    /// The processes that a runtime has started.
    pub(crate) running: CommandMap,
    /// The processes that those have started, directly or not.
    pub(crate) descendants: CommandMap,
}

/// The command of each process, by its ID.
pub(crate) struct CommandMap(KernelMap<u32, [u8; size_of::<ExecCommand>()]>);

impl KernelCommands {
    /// Loads and attaches the programs. They need the kernel's BTF, and to read its memory, which a
    /// lockdown may deny.
    pub(super) fn start(ebpf: &mut Ebpf, links: &mut ProgramLinks) -> Result<Self, KernelError> {
        let btf = fs::read(KERNEL_BTF).map_err(KernelError::Btf)?;
        let layout =
            task_layout::parse(&btf).ok_or(KernelError::Btf(io::ErrorKind::InvalidData.into()))?;

        for (name, _) in TRACEPOINTS {
            Attachment::tracepoint(name).load(ebpf)?;
        }
        let mut map: Array<MapData, [u8; size_of::<TaskLayout>()]> =
            take(ebpf, map_names::TASK_LAYOUT)?;
        map.set(0, &layout.to_bytes(), 0)
            .map_err(|error| KernelError::map(map_names::TASK_LAYOUT, error))?;

        let commands = Self {
            running: CommandMap(KernelMap::take(ebpf, map_names::COMMANDS)?),
            descendants: CommandMap(KernelMap::take(ebpf, map_names::DESCENDANTS)?),
        };

        for (name, tracepoint) in TRACEPOINTS {
            let program = Attachment::tracepoint(name);
            let link = bpf::open_tracepoint(program.fd(ebpf)?, tracepoint)
                .map_err(|error| KernelError::program(name, "attach", error))?;
            links.keep(name, program, link)?;
        }
        Ok(commands)
    }
}

impl CommandMap {
    pub(crate) fn read(&self) -> Result<BTreeMap<u32, ExecCommand>, KernelError> {
        let entries = self.0.sample(COMMANDS_MAX)?.into_iter();
        Ok(entries
            .map(|(pid, bytes)| (pid, ExecCommand::from_bytes(&bytes)))
            .collect())
    }
}
