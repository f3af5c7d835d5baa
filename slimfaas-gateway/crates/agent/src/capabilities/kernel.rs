//! The kernel versions that introduced what the programs use: the upstream release that first had
//! the hook together with the helpers that its program calls.

use std::fmt;

use serde::{Serialize, Serializer};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KernelVersion {
    pub(crate) major: u32,
    pub(crate) minor: u32,
}

impl KernelVersion {
    /// Parses a release such as `6.1.0-28-amd64`.
    pub(crate) fn parse(release: &str) -> Option<Self> {
        let version = release
            .split(|c: char| c != '.' && !c.is_ascii_digit())
            .next()?;
        let mut numbers = version.split('.');

        Some(Self {
            major: numbers.next()?.parse().ok()?,
            minor: numbers.next()?.parse().ok()?,
        })
    }
}

impl fmt::Display for KernelVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}

impl Serialize for KernelVersion {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Hook {
    pub(crate) name: &'static str,
    pub(crate) since: KernelVersion,
    pub(crate) purpose: &'static str,
}

const fn linux(major: u32, minor: u32) -> KernelVersion {
    KernelVersion { major, minor }
}

pub(crate) const HOOKS: [Hook; 8] = [
    Hook {
        name: "cgroup/connect4 and connect6",
        since: linux(4, 17),
        purpose: "run when a process connects",
    },
    Hook {
        name: "socket storage in connect and sock_ops",
        since: linux(5, 3),
        purpose: "store identity and verdict with the socket",
    },
    Hook {
        name: "cgroup/getsockopt",
        since: linux(5, 3),
        purpose: "report the caller's identity to the gateway",
    },
    Hook {
        name: "bpf_link on cgroups",
        since: linux(5, 7),
        purpose: "keep programs attached while the agent is replaced",
    },
    Hook {
        name: "bpf_get_current_ancestor_cgroup_id in connect",
        since: linux(5, 7),
        purpose: "find the pod of the process that connects",
    },
    Hook {
        name: "bpf_skb_ancestor_cgroup_id in cgroup_skb/ingress",
        since: linux(5, 8),
        purpose: "guard the ports of private functions",
    },
    Hook {
        name: "detaching a link",
        since: linux(5, 9),
        purpose: "remove the programs, including those of an earlier agent",
    },
    Hook {
        name: "TCP header options in sock_ops",
        since: linux(5, 10),
        purpose: "write the tag into the SYN, and read it",
    },
];

pub(crate) const LOWEST_KERNEL: KernelVersion = linux(5, 10);

/// The first version in which io_uring always works in threads of the calling process.
pub(crate) const IO_THREADS_KERNEL: KernelVersion = linux(5, 12);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_releases() {
        fn check(release: &str, expected: Option<(u32, u32)>) {
            let expected = expected.map(|(major, minor)| KernelVersion { major, minor });
            assert_eq!(KernelVersion::parse(release), expected, "{release:?}");
        }

        check("6.18.44-fc-v657", Some((6, 18)));
        check("6.1.0-28-amd64", Some((6, 1)));
        check("5.15.167.4-microsoft-standard-WSL2", Some((5, 15)));
        check("4.18.0-553.el8_10.x86_64", Some((4, 18)));
        check("5.10", Some((5, 10)));
        check("7.0-rc1", Some((7, 0)));
        check("6.12+", Some((6, 12)));

        check("", None);
        check("6", None);
        check("6.", None);
        check(".1", None);
        check("+6.1", None);
        check("v6.1", None);
        check("99999999999.1", None);
    }

    #[test]
    fn orders_versions_numerically() {
        fn version(text: &str) -> KernelVersion {
            KernelVersion::parse(text).expect("a version")
        }

        assert!(version("5.9") < version("5.10"));
        assert!(version("5.19") < version("6.0"));
        assert_eq!(version("5.10.1"), version("5.10.200"));
    }

    #[test]
    fn lowest_kernel_has_every_hook() {
        let lowest = HOOKS.iter().map(|hook| hook.since).max();
        assert_eq!(lowest, Some(LOWEST_KERNEL));
    }
}
