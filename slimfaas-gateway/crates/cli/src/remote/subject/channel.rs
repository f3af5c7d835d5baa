//! Sends a command for a function or a group: over HTTP, or through the ConfigMaps of its namespace
//! if the user has no admin token.

#[cfg(feature = "kubernetes")]
mod kubernetes;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use http::Method;
use serde::de::DeserializeOwned;
use slimfaas_config::suggest::nearest;

use crate::connection::{GatewayConnection, GatewayLocation, GatewayOptions, RequestedResource};
use crate::remote::overview::fetch_state;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Copy)]
pub(super) enum SubjectVerb {
    Why,
    Wake,
    /// Starts the subject, and keeps it awake for this many seconds.
    Hold(u64),
    Sleep,
}

#[derive(Clone, Copy)]
pub(super) enum SubjectKind {
    Function,
    Group,
}

pub(super) enum CommandChannel {
    Http(GatewayConnection),
    #[cfg(feature = "kubernetes")]
    Namespace(kubernetes::NamespaceChannel),
}

impl CommandChannel {
    #[cfg_attr(
        not(feature = "kubernetes"),
        expect(unused_variables, reason = "the subject only selects a namespace")
    )]
    pub(super) async fn open(options: &GatewayOptions, subject: &str) -> Result<Self> {
        match options.locate().await? {
            GatewayLocation::Url(url) => options.connect_directly(url).map(Self::Http),
            #[cfg(feature = "kubernetes")]
            GatewayLocation::Cluster(cluster) => kubernetes::open(options, &cluster, subject).await,
        }
    }

    /// Returns whether an unknown name may be that of a Kubernetes object that is just being created.
    pub(super) fn may_lag(&self) -> bool {
        match self {
            Self::Http(gateway) => gateway.is_forwarded_with_token(),
            #[cfg(feature = "kubernetes")]
            Self::Namespace(_) => true,
        }
    }

    /// Lists the groups that the user has selected, as `NAME.NAMESPACE`.
    pub(super) async fn groups(&self) -> Result<Vec<String>> {
        match self {
            Self::Http(gateway) => {
                let groups = fetch_state(gateway).await?.groups.into_iter();
                let names = groups.map(|group| format!("{}.{}", group.name, group.namespace));
                Ok(names.collect())
            }
            #[cfg(feature = "kubernetes")]
            Self::Namespace(channel) => channel.groups().await,
        }
    }

    /// Returns `; did you mean NAME.NAMESPACE?` if a function or a group has a similar name.
    pub(super) async fn suggest(&self, name: &str) -> String {
        let state = match self {
            Self::Http(gateway) if gateway.token.is_some() => fetch_state(gateway).await.ok(),
            _ => None,
        };
        let Some(state) = state else {
            return String::new();
        };

        let mut namespaces = BTreeMap::new();
        for function in &state.functions {
            namespaces.insert(function.name.as_str(), &function.namespace);
        }
        for group in &state.groups {
            namespaces.insert(group.name.as_str(), &group.namespace);
        }

        let (name, _namespace) = name.rsplit_once('.').unwrap_or((name, ""));
        match nearest(name, namespaces.keys().copied()) {
            Some(similar) => format!("; did you mean {similar}.{}?", namespaces[similar]),
            None => String::new(),
        }
    }

    /// Fails with [`NotFound`](crate::connection::NotFound) if the subject does not exist.
    pub(super) async fn send<T: DeserializeOwned>(
        &self,
        verb: SubjectVerb,
        kind: SubjectKind,
        name: &str,
    ) -> Result<T> {
        match self {
            Self::Http(gateway) => {
                let (method, path) = route(gateway, verb, kind, name);
                let resource = RequestedResource::new(described(name), Some(name));
                gateway.send(method, &path, &resource).await
            }
            #[cfg(feature = "kubernetes")]
            Self::Namespace(channel) => Ok(serde_json::from_value(
                channel.send(verb, kind, name).await?,
            )?),
        }
    }
}

fn route(
    gateway: &GatewayConnection,
    verb: SubjectVerb,
    kind: SubjectKind,
    name: &str,
) -> (Method, String) {
    let (kind, status_suffix) = match kind {
        SubjectKind::Function => ("function", "/history"),
        SubjectKind::Group => ("group", ""),
    };

    let (method, action, rest) = match verb {
        SubjectVerb::Why => (Method::GET, "status", status_suffix),
        SubjectVerb::Wake => (Method::POST, "wake", ""),
        SubjectVerb::Hold(secs) => (Method::POST, "wake", &*format!("?holdSeconds={secs}")),
        SubjectVerb::Sleep => (Method::POST, "sleep", ""),
    };
    let path = gateway.path(&format!("{action}-{kind}"), name);
    (method, path + rest)
}

/// Names the subject in a message.
pub(super) fn described(name: &str) -> String {
    format!("function or group {name:?}")
}
