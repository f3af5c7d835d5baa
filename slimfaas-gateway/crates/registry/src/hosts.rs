//! Decides which function gets a name that `SlimFaas/Hosts` lists. Pure.
//!
//! With a cluster-wide gateway, a tenant can list only the names of its own namespace.
//!
//! A function never gets the automatic name of a function in another namespace. Otherwise, the
//! oldest workload that lists a name or has it automatically gets it. Among workloads of the same
//! age, a listed name outranks an automatic one.
//!
//! The result depends only on the current functions, so all gateways reach it without coordination.

use std::collections::BTreeMap;

use slimfaas_model::function::FunctionId;
use slimfaas_model::net::host::HostRules;
use slimfaas_model::problem::Problem;

/// The annotation that problems refer to.
const HOSTS: &str = "SlimFaas/Hosts";

/// A function that lists host names. Candidates sort by precedence, the oldest workload first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HostCandidate<'a> {
    /// Creation time of the workload, in Unix seconds.
    pub(crate) created: i64,
    pub(crate) function: &'a FunctionId,
    pub(crate) hosts: &'a [String],
}

/// The outcome for all candidates.
#[derive(Default)]
pub(crate) struct HostAssignment {
    pub(crate) owners: BTreeMap<String, FunctionId>,
    /// The listed and automatic names that each function does not get.
    pub(crate) problems: BTreeMap<FunctionId, Vec<Problem>>,
}

/// The reason why a function does not get a name.
#[derive(Debug, thiserror::Error)]
enum HostRefusal {
    #[error("it is a name of the gateway; choose another one")]
    Gateway,
    #[error("it is in no domain of SlimFaas__FunctionDomains; add its domain there")]
    ForeignDomain,
    #[error("it could name a Service; choose another one")]
    ResemblesService,
    #[error(
        "it is not a name of this namespace; choose one below NAMESPACE.DOMAIN, or have it \
         granted in SlimFaas__HostNamespaces"
    )]
    NotGranted,
    #[error("it is the automatic name of {0}, which is older; choose another one")]
    AutomaticName(FunctionId),
    #[error("it is the automatic name of {0}, in another namespace; choose another one")]
    OtherNamespace(FunctionId),
    #[error("the older workload {0} lists it too; remove it from one of them")]
    OlderOwner(FunctionId),
    #[error("{0} lists it in SlimFaas/Hosts; remove it there, or list another name here")]
    Listed(FunctionId),
}

/// Assigns the listed names. `named` returns the function whose automatic name has these labels.
pub(crate) fn assign<'a>(
    rules: &HostRules,
    mut candidates: Vec<HostCandidate<'_>>,
    named: impl Fn(&str) -> Option<HostCandidate<'a>>,
) -> HostAssignment {
    candidates.sort_unstable();

    let mut assignment = HostAssignment::default();
    for candidate in &candidates {
        for host in candidate.hosts {
            let granted = assignable_labels(rules, host, &candidate.function.namespace)
                .and_then(|labels| assignment.grant(host, candidate, named(labels)));
            if let Err(refusal) = granted {
                assignment.refuse(host, candidate.function, &refusal);
            }
        }
    }
    assignment
}

/// Returns the labels in front of the function domain, if `namespace` may have this name.
fn assignable_labels<'a>(
    rules: &HostRules,
    host: &'a str,
    namespace: &str,
) -> Result<&'a str, HostRefusal> {
    match rules.function_labels(host) {
        None if rules.is_gateway(host) => Err(HostRefusal::Gateway),
        None => Err(HostRefusal::ForeignDomain),
        Some(_) if rules.resembles_service(host) => Err(HostRefusal::ResemblesService),
        Some(_) if !rules.is_available_to(host, namespace) => Err(HostRefusal::NotGranted),
        Some(labels) => Ok(labels),
    }
}

impl HostAssignment {
    fn grant(
        &mut self,
        host: &str,
        candidate: &HostCandidate<'_>,
        automatic: Option<HostCandidate<'_>>,
    ) -> Result<(), HostRefusal> {
        let automatic = automatic.filter(|automatic| automatic.function != candidate.function);
        match self.owners.get(host) {
            Some(owner) if owner == candidate.function => return Ok(()),
            Some(owner) => return Err(HostRefusal::OlderOwner(owner.clone())),
            None => {}
        }

        if let Some(automatic) = automatic {
            // An old workload can add a name at any time, so its age proves nothing to other tenants.
            if automatic.function.namespace != candidate.function.namespace {
                return Err(HostRefusal::OtherNamespace(automatic.function.clone()));
            }
            if automatic.created < candidate.created {
                return Err(HostRefusal::AutomaticName(automatic.function.clone()));
            }

            let refusal = HostRefusal::Listed(candidate.function.clone());
            self.refuse(host, automatic.function, &refusal);
        }

        self.owners
            .insert(host.to_owned(), candidate.function.clone());
        Ok(())
    }

    fn refuse(&mut self, host: &str, function: &FunctionId, refusal: &HostRefusal) {
        let message = format!("{host} is not routed to this function: {refusal}");
        let problems = self.problems.entry(function.clone()).or_default();
        problems.push(Problem::new(HOSTS, message));
    }
}
