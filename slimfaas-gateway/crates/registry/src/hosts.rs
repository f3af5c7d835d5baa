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

/// Assigns the claimed names. `named` returns the function whose automatic name has these labels.
pub(crate) fn assign(
    rules: &HostRules,
    mut claims: Vec<HostClaim<'_>>,
    named: impl Fn(&str) -> Option<FunctionId>,
) -> HostAssignment {
    let mut assignment = HostAssignment::default();
    claims.sort_unstable();
    for HostClaim {
        function, hosts, ..
    } in claims
    {
        for host in hosts {
            let reason = match rules.function_labels(host).map(&named) {
                None if rules.is_gateway(host) => {
                    "it is a name of the gateway; choose another one".to_owned()
                }
                None => "it is in no domain of SlimFaas__FunctionDomains; add its domain there"
                    .to_owned(),
                Some(_) if rules.resembles_service(host) => {
                    "it could name a Service; choose another one".to_owned()
                }
                Some(Some(owner)) if owner == *function => continue,
                Some(Some(owner)) => {
                    format!("it is the automatic name of {owner}; choose another one")
                }
                Some(None) => match assignment
                    .owners
                    .entry(host.clone())
                    .or_insert_with(|| function.clone())
                {
                    owner if owner == function => continue,
                    owner => format!(
                        "the older workload {owner} lists it too; remove it from one of them"
                    ),
                },
            };
            let problem = Problem::new(
                HOSTS,
                format!("{host} is not routed to this function: {reason}"),
            );
            assignment
                .problems
                .entry(function.clone())
                .or_default()
                .push(problem);
        }
    }
    assignment
}
