//! The record of a stored request's sender, with which its delivery is authorized by the rules of
//! that time. Pure.
//!
//! The record is the entry [`PROVENANCE`](crate::headers::PROVENANCE) among the stored headers. It
//! never makes a caller internal: only the stored request's flag `is_internal` does.

use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::visibility::Trust;
use slimfaas_model::function::FunctionId;
use slimfaas_model::net::percent;

/// The sender of a stored request, and its way in. The default is a call that no pod has sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Provenance {
    /// The name of the caller's workload or job, which a function may exclude later.
    pub(crate) workload: Option<String>,
    /// The name of the event, if the request is one.
    pub(crate) event: Option<String>,
    /// The origin of the request, if it is a result callback.
    pub(crate) callback: Option<CallbackSource>,
}

/// The facts with which a callback is compared with `SlimFaas/CallbackUrls` again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CallbackSource {
    pub(crate) kind: SourceKind,
    /// The function or job whose result the callback carries.
    pub(crate) id: FunctionId,
    /// The start of the path that the caller has named, such as `/function/ship`; empty for a server.
    pub(crate) route: String,
}

/// The kind of a [`CallbackSource`]. A job and a function may have the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
pub(crate) enum SourceKind {
    Function,
    Job,
}

/// The function or job that is asked for a callback.
#[derive(Clone, Copy)]
pub(crate) struct CallbackSender<'a> {
    pub(crate) kind: SourceKind,
    pub(crate) id: &'a FunctionId,
    /// Its namespace has NetworkPolicies, or that is unknown.
    pub(crate) may_have_policies: bool,
}

impl Provenance {
    /// Describes a call of `caller`.
    pub(crate) fn of(caller: &Caller) -> Self {
        let workload = match caller {
            Caller::Pod { workload, .. } | Caller::Job { job: workload } => {
                Some(workload.name.to_string())
            }
            _ => None,
        };
        Self {
            workload,
            ..Self::default()
        }
    }

    /// Returns the value of the entry, or `None` if there is nothing to record.
    pub(crate) fn encode(&self) -> Option<String> {
        let callback = self.callback.as_ref();
        let fields = [
            ("workload", self.workload.as_deref()),
            ("event", self.event.as_deref()),
            ("namespace", callback.map(|source| &*source.id.namespace)),
            ("name", callback.map(|source| &*source.id.name)),
            ("kind", callback.map(|source| source.kind.into())),
            ("route", callback.map(|source| source.route.as_str())),
        ];

        let mut encoded = Vec::new();
        for (name, value) in fields {
            if let Some(value) = value {
                encoded.push(format!("{name}={}", percent::encode(value.as_bytes())));
            }
        }
        if encoded.is_empty() {
            return None;
        }
        Some(encoded.join(" "))
    }

    /// Parses the value of the entry. An empty one gives the default.
    pub(crate) fn decode(value: &[u8]) -> Self {
        let text = std::str::from_utf8(value).unwrap_or_default();
        Self {
            workload: field(text, "workload"),
            event: field(text, "event"),
            callback: callback_source(text),
        }
    }

    /// Restores the caller of a request for `function`. A caller that was not internal when the
    /// request was stored stays external.
    pub(crate) fn caller(&self, function: &FunctionId, was_internal: bool) -> Caller {
        if !was_internal {
            return Caller::Outside;
        }

        match &self.workload {
            Some(name) => Caller::Pod {
                workload: FunctionId::new(&function.namespace, name),
                trust: Trust::Trusted,
            },
            // A function cannot exclude operators and its own schedules.
            None => Caller::Operator,
        }
    }
}

fn callback_source(text: &str) -> Option<CallbackSource> {
    Some(CallbackSource {
        kind: field(text, "kind")?.parse().ok()?,
        id: FunctionId::new(&field(text, "namespace")?, &field(text, "name")?),
        route: field(text, "route")?,
    })
}

fn field(text: &str, name: &str) -> Option<String> {
    let mut fields = text.split(' ').filter_map(|field| field.split_once('='));
    let (_, value) = fields.find(|(key, _)| *key == name)?;
    percent::decode(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn survives_the_store() {
        let provenance = Provenance {
            workload: Some("web".to_owned()),
            event: Some("paid workload=é%".to_owned()),
            callback: Some(CallbackSource {
                kind: SourceKind::Job,
                id: FunctionId::new("shop", "orders"),
                route: "/function/ship".to_owned(),
            }),
        };
        let stored = provenance.encode().unwrap();

        assert_eq!(Provenance::decode(stored.as_bytes()), provenance);
        assert_eq!(Provenance::decode(b""), Provenance::default());
        assert_eq!(Provenance::default().encode(), None);
    }
}
