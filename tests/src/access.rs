//! The reference rule [`may_call`], and the terms of the tests that compare every way to a function
//! with it. `docs/internals/access.md` lists the ways. [`Installation`] is the gateway under test.

mod call;
mod installation;

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde_json::{Value, json};

pub use self::call::PendingCall;
pub use self::installation::Installation;

/// A class of caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    Outside,
    /// The workload `web`, which [`Rules::PrivateWithoutWeb`] excludes.
    Web,
    Worker,
    Job,
    Untrusted,
    OtherNamespace,
    /// A pod of the function's namespace that is declared as a proxy by its address.
    Proxy,
    /// A pod of the function's namespace, in a network that is declared as one of proxies. It sends
    /// `X-Forwarded-For`.
    NetworkProxy,
    /// A page of another origin, in a browser of the workload `worker`.
    Page,
    /// A process in the gateway's own pod, such as a sidecar.
    Sidecar,
}

pub const CALLERS: [Caller; 10] = [
    Caller::Outside,
    Caller::Web,
    Caller::Worker,
    Caller::Job,
    Caller::Untrusted,
    Caller::OtherNamespace,
    Caller::Proxy,
    Caller::NetworkProxy,
    Caller::Page,
    Caller::Sidecar,
];

impl Caller {
    /// Returns the address from which the caller connects.
    pub fn address(self) -> IpAddr {
        IpAddr::from([127, 0, 0, self.host()])
    }

    /// Returns the last byte of the caller's address.
    fn host(self) -> u8 {
        match self {
            Self::Sidecar => 1,
            Self::Web => 10,
            Self::Worker | Self::Page => 11,
            Self::Untrusted => 12,
            Self::OtherNamespace => 13,
            Self::Proxy => 14,
            Self::Job => 15,
            Self::NetworkProxy => 17,
            Self::Outside => 99,
        }
    }
}

/// The visibility of the function's paths below `/admin`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rules {
    Public,
    PrivatePath,
    /// The function and its subscriptions are private.
    Private,
    PrivateWithoutWeb,
}

pub const RULES: [Rules; 4] = [
    Rules::Public,
    Rules::PrivatePath,
    Rules::Private,
    Rules::PrivateWithoutWeb,
];

impl Rules {
    /// Returns the visibility of the function's other paths.
    #[must_use]
    pub fn at_root(self) -> Self {
        match self {
            Self::PrivatePath => Self::Public,
            rules => rules,
        }
    }

    /// Returns the annotations that give a function these rules.
    fn annotations(self) -> Value {
        let mut annotations = json!({"SlimFaas/DefaultVisibility": self.default_visibility()});
        if self == Self::PrivatePath {
            annotations["SlimFaas/PathsStartWithVisibility"] = json!("Private:/admin");
        }
        if self == Self::PrivateWithoutWeb {
            annotations["SlimFaas/ExcludeDeploymentsFromVisibilityPrivate"] = json!("web");
        }
        annotations
    }

    /// Returns the value of `SlimFaas/DefaultVisibility`.
    fn default_visibility(self) -> &'static str {
        match self {
            Self::Public | Self::PrivatePath => "Public",
            Self::Private | Self::PrivateWithoutWeb => "Private",
        }
    }
}

/// The reference rule.
pub fn may_call(caller: Caller, rules: Rules) -> bool {
    match caller {
        _ if rules == Rules::Public => true,
        Caller::Worker | Caller::Job => true,
        Caller::Web => rules != Rules::PrivateWithoutWeb,
        _ => false,
    }
}

/// The role whose token a request has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    Anonymous,
    Viewer,
    Administrator,
}

/// An option of the gateway that changes who may use its routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting {
    Default,
    HidePrivateFunctions,
    /// The dashboard's port needs no token.
    OpenDashboard,
}

impl Setting {
    /// Returns the name and the value of the option.
    fn variable(self) -> Option<(&'static str, &'static str)> {
        match self {
            Self::Default => None,
            Self::HidePrivateFunctions => Some(("SlimFaas__HidePrivateFunctions", "true")),
            Self::OpenDashboard => Some(("SlimFaas__Dashboard__Access", "Everyone")),
        }
    }

    /// Returns the role that the gateway grants to a request with the token of `role`.
    pub fn granted_role(self, port: Port, role: Role) -> Role {
        match (self, port, role) {
            (Self::OpenDashboard, Port::Dashboard, Role::Anonymous) => Role::Administrator,
            _ => role,
        }
    }
}

/// A port of the gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    Gateway,
    Dashboard,
    /// The port of a Service without a selector.
    ProxiedService,
    /// The port of a Service with a selector, on which the gateway stands in for the pods.
    SwitchedService,
}

/// The protocol of a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Http1,
    Http2,
    /// An upgrade to WebSocket, and then bytes through the tunnel.
    Upgrade,
    /// Bytes that only the function can parse.
    Tcp,
}

/// A way in, as the parts of a request for a path of the function.
#[derive(Clone, Copy)]
pub struct Way {
    pub name: &'static str,
    pub port: Port,
    pub protocol: Protocol,
    pub role: Role,
    pub method: &'static str,
    pub host: &'static str,
    /// The target before the path. If it ends with `?`, the function gets the path as the query of
    /// its root.
    pub prefix: &'static str,
    /// Further header lines, in which `{path}` stands for the function's path, and `{server}` for
    /// the origin of [`Installation::server`].
    pub headers: &'static str,
    /// The body of an HTTP/1.1 request, in which `{path}` stands for the function's path.
    pub body: &'static str,
}

/// Returns a way by an HTTP/1.1 request to the gateway's port.
pub const fn way(name: &'static str, prefix: &'static str, headers: &'static str) -> Way {
    Way {
        name,
        port: Port::Gateway,
        protocol: Protocol::Http1,
        role: Role::Anonymous,
        method: "GET",
        host: "slimfaas",
        prefix,
        headers,
        body: "",
    }
}

impl Way {
    #[must_use]
    pub const fn on(self, port: Port) -> Self {
        Self { port, ..self }
    }

    #[must_use]
    pub const fn over(self, protocol: Protocol) -> Self {
        Self { protocol, ..self }
    }

    #[must_use]
    pub const fn with_role(self, role: Role) -> Self {
        Self { role, ..self }
    }

    /// Applies [`may_call`] to the caller and the path as this way shows them to the gateway. Each
    /// exception is listed in `docs/internals/access.md`.
    pub fn admits(&self, caller: Caller, rules: Rules) -> bool {
        if self.port == Port::Dashboard {
            return self.role == Role::Administrator;
        }
        if self.protocol == Protocol::Tcp && caller == Caller::Sidecar {
            return false;
        }

        // A function with a private path that its pods do not guard has no switched Service.
        let stands_in_for_pods = self.port == Port::SwitchedService && rules != Rules::PrivatePath;
        let caller = match caller {
            Caller::Page | Caller::Proxy | Caller::NetworkProxy if stands_in_for_pods => {
                Caller::Worker
            }
            Caller::Page | Caller::NetworkProxy if self.protocol == Protocol::Tcp => Caller::Worker,
            caller => caller,
        };

        if self.prefix.ends_with('?') {
            may_call(caller, rules.at_root())
        } else {
            may_call(caller, rules)
        }
    }
}

/// Lists the cases that are in only one of the sets.
pub fn differences(reached: &BTreeSet<String>, expected: &BTreeSet<String>) -> Vec<String> {
    let leaks = reached
        .difference(expected)
        .map(|case| format!("leaked: {case}"));
    let losses = expected
        .difference(reached)
        .map(|case| format!("lost: {case}"));
    leaks.chain(losses).collect()
}
