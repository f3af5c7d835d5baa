//! `slimfaas logs`, and the argument that names a function.

use anyhow::{Result, bail};
use clap::Args;
use slimfaas_api::group::GroupOverview;

use crate::connection::{GatewayConnection, NotFound, RequestedResource, encoded};
use crate::output::printable;

#[derive(Args)]
pub(crate) struct FunctionName {
    /// The function: NAME, or NAME.NAMESPACE.
    pub(super) function: String,
}

#[derive(Args)]
pub(crate) struct LogArguments {
    #[command(flatten)]
    name: FunctionName,
    /// Keep printing new lines.
    #[arg(short, long)]
    follow: bool,
    /// Print only this many past lines.
    #[arg(long, value_name = "LINES", default_value_t = 200)]
    tail: u32,
    /// The replica; by default a failing one or else any, and in local mode all.
    #[arg(long)]
    pod: Option<String>,
    /// The container; by default the one that receives calls.
    #[arg(short, long)]
    container: Option<String>,
    /// Print the output from before the container's last restart.
    #[arg(short, long)]
    previous: bool,
}

impl FunctionName {
    /// Names the function in an error message.
    pub(super) fn resource(&self) -> RequestedResource {
        let name = self.function.as_str();
        RequestedResource::new(format!("function {name:?}"), Some(name))
    }
}

/// Streams the log of one of a function's replicas to standard output.
pub(super) async fn print_logs(
    arguments: &LogArguments,
    gateway: &GatewayConnection,
) -> Result<()> {
    let LogArguments {
        name,
        follow,
        tail,
        pod,
        container,
        previous,
    } = arguments;

    let mut path = gateway.path("status-function", &name.function);
    path += &format!("/logs?follow={follow}&tail={tail}&previous={previous}");
    if let Some(pod) = pod {
        path += &format!("&pod={}", encoded(pod));
    }
    if let Some(container) = container {
        path += &format!("&container={}", encoded(container));
    }

    let resource = name.resource().part("a replica");
    let result = gateway.copy_to_stdout(&path, &resource).await;

    // The other commands accept a group too.
    let group_path = gateway.path("status-group", &name.function);
    if result.as_ref().is_err_and(anyhow::Error::is::<NotFound>)
        && let Ok(group) = gateway.get::<GroupOverview>(&group_path, &resource).await
    {
        let members: Vec<_> = group.members.iter().map(|member| &*member.name).collect();
        bail!(printable(&format!(
            "{} is a group; name one of its members that runs: {}",
            name.function,
            members.join(", ")
        )));
    }
    result
}
