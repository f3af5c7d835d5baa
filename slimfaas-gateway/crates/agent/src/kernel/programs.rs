//! The eBPF programs of the ELF object, and the hooks that they attach to.

use std::os::fd::{AsFd, BorrowedFd};

use aya::Ebpf;
use aya::programs::{Program, ProgramError};
use slimfaas_ebpf::contract::program_names;

use super::error::KernelError;

// Values of the kernel's `enum bpf_attach_type`.
const BPF_CGROUP_INET_INGRESS: u32 = 0;
const BPF_CGROUP_INET_EGRESS: u32 = 1;
const BPF_CGROUP_SOCK_OPS: u32 = 3;
const BPF_CGROUP_INET4_CONNECT: u32 = 10;
const BPF_CGROUP_INET6_CONNECT: u32 = 11;
const BPF_CGROUP_GETSOCKOPT: u32 = 21;
const BPF_TRACE_RAW_TP: u32 = 23;

const INSTRUCTION_BYTES: u32 = 8;

/// The programs that attach to the root of the node's cgroups.
pub(super) const AT_ROOT: [Attachment; 2] = [
    Attachment::new(program_names::SOCK_OPS, BPF_CGROUP_SOCK_OPS),
    Attachment::new(program_names::GETSOCKOPT, BPF_CGROUP_GETSOCKOPT),
];

/// The programs that attach to the children of the root, whose own hooks belong to network plugins.
/// Cilium does not start if it cannot detach everything there (cilium/cilium#43877). A child's
/// programs also run first, so they see the address of a Service before a plugin translates it.
pub(super) const CONNECT: [Attachment; 2] = [
    Attachment::new(program_names::CONNECT4, BPF_CGROUP_INET4_CONNECT),
    Attachment::new(program_names::CONNECT6, BPF_CGROUP_INET6_CONNECT),
];

/// The guard program. It attaches to the parent of all pods, so it is in place before a new pod
/// starts.
pub(super) const GUARD: Attachment = Attachment::new(program_names::GUARD, BPF_CGROUP_INET_INGRESS);

/// The program that counts arrivals. It attaches only to pods that may be frozen.
pub(super) const ARRIVALS: Attachment =
    Attachment::new(program_names::ARRIVALS, BPF_CGROUP_INET_INGRESS);

/// The programs that follow requests and responses. They attach only to counted pods, and
/// in this order, since responses alone would let a connection with a request look idle.
pub(super) const EXCHANGES: [Attachment; 2] = [
    Attachment::new(program_names::REQUESTS, BPF_CGROUP_INET_INGRESS),
    Attachment::new(program_names::RESPONSES, BPF_CGROUP_INET_EGRESS),
];

/// Returns the programs that every agent attaches.
pub(super) fn required() -> impl Iterator<Item = Attachment> {
    AT_ROOT.into_iter().chain(CONNECT).chain([GUARD])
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

/// A program and its hook.
#[derive(Clone, Copy)]
pub(super) struct Attachment {
    pub(super) name: &'static str,
    pub(super) attach_type: u32,
}

impl Attachment {
    const fn new(name: &'static str, attach_type: u32) -> Self {
        Self { name, attach_type }
    }

    pub(super) const fn tracepoint(name: &'static str) -> Self {
        Self::new(name, BPF_TRACE_RAW_TP)
    }

    /// Loads the program into the kernel, which runs the verifier.
    pub(super) fn load(self, ebpf: &mut Ebpf) -> Result<(), KernelError> {
        let program = ebpf
            .program_mut(self.name)
            .ok_or(KernelError::Missing(self.name))?;

        let loaded = match program {
            Program::CgroupSockAddr(program) => program.load(),
            Program::SockOps(program) => program.load(),
            Program::CgroupSockopt(program) => program.load(),
            Program::CgroupSkb(program) => program.load(),
            Program::RawTracePoint(program) => program.load(),
            _ => Err(ProgramError::UnexpectedProgramType),
        };
        loaded.map_err(|error| KernelError::program(self.name, "load", error))
    }

    /// Returns the program's file descriptor; fails unless it is loaded.
    pub(super) fn fd(self, ebpf: &Ebpf) -> Result<BorrowedFd<'_>, KernelError> {
        match self.program(ebpf)?.fd() {
            Ok(fd) => Ok(fd.as_fd()),
            Err(error) => Err(KernelError::program(self.name, "find", error)),
        }
    }

    pub(super) fn statistics(self, ebpf: &Ebpf) -> Result<LoadedProgram, KernelError> {
        let info = self
            .program(ebpf)?
            .info()
            .map_err(|error| KernelError::program(self.name, "query", error))?;

        Ok(LoadedProgram {
            name: self.name,
            instructions: info.size_translated().unwrap_or(0) / INSTRUCTION_BYTES,
            verified_instructions: info.verified_instruction_count(),
        })
    }

    fn program(self, ebpf: &Ebpf) -> Result<&Program, KernelError> {
        ebpf.program(self.name)
            .ok_or(KernelError::Missing(self.name))
    }
}
