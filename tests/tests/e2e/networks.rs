//! What sleeps can wake, and opting in admits nobody new, on a network that enforces policies.
//!
//! The answer that a caller gets without SlimFaas is the reference. `testbed` has the installation
//! and the callers. `standard` runs under kube-router, and in `plugins` a packet filter stands in for
//! the network plugins of which no package exists. `dry_run` covers the whole cluster, and
//! `families` needs one with IPv6.

mod dry_run;
mod families;
mod plugins;
mod standard;
mod testbed;
