//! Nodes report only problems that the injected faults explain. Any other one is a bug, or a false
//! alarm that would make an operator reset a sound store.

use slimfaas_store::status::{ProblemKind, StoreProblem};

use super::{Verdict, violated};
use crate::node::Node;

/// Problems that end with their fault. A full disk is the only injected I/O error, so `Failed` is
/// not among them.
const TEMPORARY: [ProblemKind; 4] = [
    ProblemKind::Opening,
    ProblemKind::DiskFull,
    ProblemKind::DiskStalled,
    ProblemKind::NoLeader,
];

pub(super) fn check(node: &Node) -> Verdict {
    for StoreProblem { kind, message } in node.store.problems().borrow().iter() {
        if !TEMPORARY.contains(kind) {
            return violated("problems", format!("{}: {kind:?}: {message}", node.name));
        }
    }
    Ok(())
}
