//! Stage 2: finds the destination of a request.
//!
//! - [`router`] parses host name, method and path;
//! - [`find_function`] looks up the function that a route names;
//! - [`redirect`] resolves a redirect that a delivery may follow.

pub(crate) mod redirect;
pub mod router;

use std::sync::Arc;

use slimfaas_registry::view::{Function, View};

/// The namespace that a caller's plain names mean.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Home {
    Gateway,
    Tenant(Arc<str>),
}

impl Home {
    pub(crate) fn namespace<'a>(&'a self, view: &'a View) -> &'a Arc<str> {
        match self {
            Self::Gateway => view.own_namespace(),
            Self::Tenant(namespace) => namespace,
        }
    }
}

/// Returns whether the `view` has every function that a name or a host name could belong to.
pub(crate) fn is_listed(view: &View, home: &Home, name: &str, is_by_host: bool) -> bool {
    if is_by_host {
        view.covers_host(name)
    } else {
        view.covers_name(home.namespace(view), name)
    }
}

/// Finds a function by its name or host name. Skips TCP functions: a database may take parts of an
/// HTTP request for commands.
pub(crate) fn find_function<'v>(
    view: &'v View,
    home: &Home,
    name: &str,
    is_by_host: bool,
) -> Option<&'v Arc<Function>> {
    let function = if is_by_host {
        view.route_host(name)
    } else {
        view.route_from(home.namespace(view), name)
    };
    function.filter(|function| !function.spec.is_tcp)
}
