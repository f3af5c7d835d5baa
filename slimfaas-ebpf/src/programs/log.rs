//! Logs dropped connections while the agent enables it. Callers determine how many there are, so
//! the rate is limited.

use aya_ebpf::programs::SkBuffContext;
use slimfaas_ebpf::contract::{KernelSetting, SourceAddress};
use slimfaas_ebpf::policy::{self, GuardOutcome};

use super::maps;

#[inline(always)]
pub(crate) fn dropped(
    context: &SkBuffContext,
    source: SourceAddress,
    port: u16,
    outcome: GuardOutcome,
) {
    if maps::setting(KernelSetting::Logging) == 0 || !admit_line() {
        return;
    }

    // SAFETY: the address consists of 16 bytes in network order.
    let source: [u8; 16] = unsafe { core::mem::transmute(source) };
    aya_log_ebpf::info!(
        context,
        "dropped a connection from {:i} to port {}: {}",
        source,
        port,
        outcome.as_str()
    );
}

#[inline(always)]
fn admit_line() -> bool {
    let Some(due) = maps::LOG_DUE.get_ptr_mut(0) else {
        return false;
    };

    // SAFETY: map elements stay writable while the program runs. CPUs that race write one line
    // each.
    unsafe {
        let Some(next) = policy::admit_log_line(*due, maps::now()) else {
            return false;
        };
        *due = next;
    }
    true
}
