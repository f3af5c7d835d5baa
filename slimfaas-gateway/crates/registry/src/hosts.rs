//! Decides which function gets a name that `SlimFaas/Hosts` lists. Pure.
//!
//! The result depends only on the current functions, so all gateways reach it without coordination.

use std::collections::BTreeMap;

use slimfaas_model::function::FunctionId;
use slimfaas_model::host::HostRules;
use slimfaas_model::problem::Problem;

/// The annotation that problems refer to.
const HOSTS: &str = "SlimFaas/Hosts";

/// A function that lists host names. Claims sort by precedence: the oldest workload comes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HostClaim<'a> {
    /// Creation time of the workload, in Unix seconds.
    pub(crate) created: i64,
    pub(crate) function: &'a FunctionId,
    pub(crate) hosts: &'a [String],
}

/// The outcome of all claims.
#[derive(Default)]
pub(crate) struct HostAssignment {
    pub(crate) owners: BTreeMap<String, FunctionId>,
    /// The refused claims of each function.
    pub(crate) problems: BTreeMap<FunctionId, Vec<Problem>>,
}

/// The reason why a function does not get a name that it lists.
#[derive(Debug, thiserror::Error)]
enum HostRefusal {
    #[error("it is a name of the gateway; choose another one")]
    Gateway,
    #[error("it is in no domain of SlimFaas__FunctionDomains; add its domain there")]
    ForeignDomain,
    #[error("it could name a Service; choose another one")]
    ResemblesService,
    #[error("it is the automatic name of {0}; choose another one")]
    AutomaticName(FunctionId),
    #[error("the older workload {0} lists it too; remove it from one of them")]
    OlderClaim(FunctionId),
}

/// Assigns the claimed names. `named` returns the function whose automatic name has these labels.
pub(crate) fn assign(
    rules: &HostRules,
    mut claims: Vec<HostClaim<'_>>,
    named: impl Fn(&str) -> Option<FunctionId>,
) -> HostAssignment {
    claims.sort_unstable();

    let mut assignment = HostAssignment::default();
    for claim in claims {
        for host in claim.hosts {
            let granted = claimable_labels(rules, host)
                .and_then(|labels| assignment.grant(host, claim.function, named(labels)));
            if let Err(refusal) = granted {
                assignment.refuse(host, claim.function, &refusal);
            }
        }
    }
    assignment
}

/// Returns the labels in front of the function domain, if any function may have this name.
fn claimable_labels<'a>(rules: &HostRules, host: &'a str) -> Result<&'a str, HostRefusal> {
    match rules.function_labels(host) {
        None if rules.is_gateway(host) => Err(HostRefusal::Gateway),
        None => Err(HostRefusal::ForeignDomain),
        Some(_) if rules.resembles_service(host) => Err(HostRefusal::ResemblesService),
        Some(labels) => Ok(labels),
    }
}

impl HostAssignment {
    fn grant(
        &mut self,
        host: &str,
        function: &FunctionId,
        automatic_owner: Option<FunctionId>,
    ) -> Result<(), HostRefusal> {
        match (automatic_owner, self.owners.get(host)) {
            (Some(owner), _) if owner == *function => Ok(()),
            (Some(owner), _) => Err(HostRefusal::AutomaticName(owner)),
            (None, Some(owner)) if owner != function => Err(HostRefusal::OlderClaim(owner.clone())),
            (None, _) => {
                self.owners.insert(host.to_owned(), function.clone());
                Ok(())
            }
        }
    }

    fn refuse(&mut self, host: &str, function: &FunctionId, refusal: &HostRefusal) {
        let message = format!("{host} is not routed to this function: {refusal}");
        let problems = self.problems.entry(function.clone()).or_default();
        problems.push(Problem::new(HOSTS, message));
    }
}
