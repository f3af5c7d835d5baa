//! `slimfaas status`, `why`, `wake` and `sleep`, whose subjects are functions and groups.

mod channel;
mod hold;

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use clap::Args;
use serde::Serialize;
use serde::de::DeserializeOwned;
use slimfaas_api::group::{GroupOverview, SleepAccepted};
use slimfaas_api::history::FunctionHistory;
use slimfaas_config::duration;
use slimfaas_model::scaling::group::GroupPhase;
use slimfaas_model::status::FunctionState;
use slimfaas_platform::clock;

use self::channel::{CommandChannel, POLL_INTERVAL, SubjectKind, SubjectVerb, described};
use self::hold::HoldOptions;
use crate::connection::{GatewayOptions, NotFound};
use crate::output::{OutputOptions, note, printable};
use crate::received::Received;
use crate::why::{self, WhyLength};

/// Prefix of a name that can only be a group's.
const GROUP_PREFIX: &str = "group/";

/// Maximum wait for a gateway to notice a new function or group. It reads Namespaces only every few
/// seconds.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Args)]
struct SubjectName {
    /// The function, member or group: NAME, or NAME.NAMESPACE. If a function has the name of a
    /// group, the group is group/NAME.
    name: String,
}

#[derive(Args)]
pub(crate) struct WhyArguments {
    /// The function, member or group: NAME, NAME.NAMESPACE, or group/NAME. The default is the only
    /// group of the namespace.
    name: Option<String>,
    /// Also show all reasons, each member, the last start and the history.
    #[arg(short, long)]
    verbose: bool,
}

#[derive(Args)]
pub(crate) struct ScaleArguments {
    #[command(flatten)]
    subject: SubjectName,
    /// Return as soon as the gateway has accepted the request.
    #[arg(long, conflicts_with = "timeout")]
    no_wait: bool,
    /// Fail after waiting this long, without withdrawing the request.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = duration::parse)]
    timeout: Duration,
}

#[derive(Args)]
pub(crate) struct WakeArguments {
    #[command(flatten)]
    arguments: ScaleArguments,
    #[command(flatten)]
    hold: HoldOptions,
}

/// The state of a function or a group.
#[derive(Serialize)]
#[serde(untagged)]
enum SubjectStatus {
    Function(Box<Received<FunctionHistory>>),
    Group(Box<Received<GroupOverview>>),
}

/// The state that a command waits for.
#[derive(Clone, Copy)]
enum ScaleGoal {
    Awake,
    Asleep,
}

/// Lists all groups and functions that the user may see.
pub(super) async fn list(options: &GatewayOptions, output: &OutputOptions) -> Result<()> {
    match CommandChannel::open(options, "").await? {
        CommandChannel::Http(gateway) => super::overview::list_functions(&gateway, output).await,
        #[cfg(feature = "kubernetes")]
        CommandChannel::Namespace(channel) => channel.list(output).await,
    }
}

pub(super) async fn explain(
    arguments: &WhyArguments,
    options: &GatewayOptions,
    output: &OutputOptions,
) -> Result<()> {
    let named = arguments.name.as_deref();
    let gateway = CommandChannel::open(options, named.unwrap_or_default()).await?;
    let name = match named {
        Some(name) => name.to_owned(),
        None => only_group(&gateway).await?,
    };
    let length = if arguments.verbose {
        WhyLength::Verbose
    } else {
        WhyLength::Short
    };

    let status = match SubjectStatus::find(&gateway, &name).await {
        Err(error) if error.is::<NotFound>() => {
            let suggestion = gateway.suggest(name.trim_start_matches(GROUP_PREFIX)).await;
            bail!("{error}{}", printable(&suggestion));
        }
        result => result?,
    };
    output.print(&status, || match &status {
        SubjectStatus::Function(history) => why::render(&name, history, length),
        SubjectStatus::Group(group) => why::render_group(group, length),
    })
}

async fn only_group(gateway: &CommandChannel) -> Result<String> {
    match &gateway.groups().await?[..] {
        [group] => Ok(format!("{GROUP_PREFIX}{group}")),
        [] => bail!("found no group; name a function, as in `slimfaas why NAME`"),
        groups => bail!(
            "found {} groups; name one of those that `slimfaas status` lists",
            groups.len()
        ),
    }
}

pub(super) async fn wake(
    WakeArguments { arguments, hold }: &WakeArguments,
    options: &GatewayOptions,
    output: &OutputOptions,
) -> Result<()> {
    let name = &arguments.subject.name;
    let gateway = CommandChannel::open(options, name).await?;
    let found = match SubjectStatus::discover(&gateway, name).await {
        Ok(status) => Some(status),
        // Waking a function needs no token, but following its progress does.
        Err(error) if error.is::<NotFound>() => None,
        Err(error) => return Err(error),
    };

    let verb = hold.verb();
    match &found {
        Some(status) => status.send::<()>(verb, &gateway).await?,
        None => gateway.send(verb, SubjectKind::Function, name).await?,
    }

    match found {
        Some(status) if !arguments.no_wait => {
            let status = wait_for(ScaleGoal::Awake, status, arguments, &gateway).await?;
            // The reason says for how long it stays awake.
            note(&format!("{}: {}", status.title(), status.reason()));
            output.print(&status, || format!("{} is awake\n", status.title()))
        }
        _ => output.print(&serde_json::json!({}), || {
            format!("waking {name}; `slimfaas why {name}` shows the progress\n")
        }),
    }
}

pub(super) async fn sleep(
    arguments: &ScaleArguments,
    options: &GatewayOptions,
    output: &OutputOptions,
) -> Result<()> {
    let name = &arguments.subject.name;
    let gateway = CommandChannel::open(options, name).await?;
    let status = SubjectStatus::discover(&gateway, name).await?;

    let accepted: Received<SleepAccepted> = status.send(SubjectVerb::Sleep, &gateway).await?;
    for peer in &accepted.unconfirmed_gateways {
        note(&printable(&format!(
            "The gateway {peer} has not confirmed the request; if it leads, the usual timeout \
             applies."
        )));
    }

    if arguments.no_wait {
        return output.print(&accepted, || {
            format!("{} sleeps as soon as it is unused\n", status.title())
        });
    }

    let status = wait_for(ScaleGoal::Asleep, status, arguments, &gateway).await?;
    output.print(&status, || {
        format!("{}: {}\n", status.title(), status.reason())
    })
}

/// Prints each new reason until the goal is reached, a start fails, or the timeout ends.
async fn wait_for(
    goal: ScaleGoal,
    mut status: SubjectStatus,
    arguments: &ScaleArguments,
    gateway: &CommandChannel,
) -> Result<SubjectStatus> {
    let deadline = clock::now() + arguments.timeout;
    let mut shown = String::new();

    loop {
        // The first pause lets the scaler decide.
        tokio::time::sleep(POLL_INTERVAL).await;
        status = status.fetch_again(gateway).await?;
        if status.has_reached(goal)? {
            return Ok(status);
        }

        let progress = format!("{}: {}", status.title(), status.reason());
        ensure!(
            clock::now() < deadline,
            "timed out waiting for {progress} The request still applies."
        );
        if progress != shown {
            note(&progress);
            shown = progress;
        }
    }
}

impl SubjectStatus {
    /// Like [`Self::find`], but allows for a subject that `kubectl` has only just created.
    async fn discover(gateway: &CommandChannel, name: &str) -> Result<Self> {
        let deadline = clock::now() + DISCOVERY_TIMEOUT;
        let mut has_noted = false;

        loop {
            let found = Self::find(gateway, name).await;
            let is_unknown = found.as_ref().is_err_and(anyhow::Error::is::<NotFound>);
            if !is_unknown || !gateway.may_lag() || clock::now() >= deadline {
                return found;
            }

            if !has_noted {
                note(&format!(
                    "Waiting up to {} seconds for the gateway to find the {}.",
                    DISCOVERY_TIMEOUT.as_secs(),
                    described(name)
                ));
                has_noted = true;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Fetches the status, and points out an unrelated group of the same name.
    async fn find(gateway: &CommandChannel, name: &str) -> Result<Self> {
        let status = Self::fetch(gateway, name).await?;
        if matches!(status, Self::Function(_))
            && let Ok(namesake) = Self::fetch_group(gateway, name).await
            && namesake.group_id() != status.group_id()
        {
            note(&format!(
                "Selected the function {name}. For the group, use {GROUP_PREFIX}{name}."
            ));
        }
        Ok(status)
    }

    /// Fetches the function of this name, or else the group.
    async fn fetch(gateway: &CommandChannel, name: &str) -> Result<Self> {
        if let Some(group) = name.strip_prefix(GROUP_PREFIX) {
            return Self::fetch_group(gateway, group).await;
        }

        match gateway
            .send(SubjectVerb::Why, SubjectKind::Function, name)
            .await
        {
            Ok(history) => Ok(Self::Function(history)),
            Err(error) if error.is::<NotFound>() => Self::fetch_group(gateway, name).await,
            Err(error) => Err(error),
        }
    }

    async fn fetch_group(gateway: &CommandChannel, name: &str) -> Result<Self> {
        gateway
            .send(SubjectVerb::Why, SubjectKind::Group, name)
            .await
            .map(Self::Group)
    }

    async fn fetch_again(&self, gateway: &CommandChannel) -> Result<Self> {
        Ok(match self {
            Self::Function(_) => Self::Function(self.send(SubjectVerb::Why, gateway).await?),
            Self::Group(_) => Self::Group(self.send(SubjectVerb::Why, gateway).await?),
        })
    }

    /// Applies `verb` to the subject.
    async fn send<T: DeserializeOwned>(
        &self,
        verb: SubjectVerb,
        gateway: &CommandChannel,
    ) -> Result<T> {
        let (kind, name, namespace) = match self {
            Self::Function(function) => {
                (SubjectKind::Function, &function.name, &function.namespace)
            }
            Self::Group(group) => (SubjectKind::Group, &group.name, &group.namespace),
        };
        gateway
            .send(verb, kind, &format!("{name}.{namespace}"))
            .await
    }

    fn unit(&self) -> SleepUnit<'_> {
        match self {
            Self::Function(function) => match &function.group {
                Some(group) => SleepUnit::Group(group),
                None => SleepUnit::Function(function),
            },
            Self::Group(group) => SleepUnit::Group(group),
        }
    }

    fn group_id(&self) -> Option<(&str, &str)> {
        match self.unit() {
            SleepUnit::Function(_) => None,
            SleepUnit::Group(group) => Some((&group.namespace, &group.name)),
        }
    }

    fn title(&self) -> String {
        match self.unit() {
            SleepUnit::Function(function) => printable(&function.name),
            SleepUnit::Group(group) => format!("{GROUP_PREFIX}{}", printable(&group.name)),
        }
    }

    fn reason(&self) -> String {
        match self.unit() {
            SleepUnit::Function(function) => printable(&function.reason),
            SleepUnit::Group(group) => printable(&group.reason),
        }
    }

    /// Fails if the goal needs a workload that cannot start, or a group that cannot stop.
    fn has_reached(&self, goal: ScaleGoal) -> Result<bool> {
        match (self.unit(), goal) {
            (SleepUnit::Function(function), _) => function_has_reached(function, goal),
            (SleepUnit::Group(group), ScaleGoal::Awake) => is_group_awake(group),
            (SleepUnit::Group(group), ScaleGoal::Asleep) if group.phase == GroupPhase::Idle => {
                let title = self.title();
                bail!("{title}: {} See `slimfaas why {title}`.", self.reason())
            }
            (SleepUnit::Group(group), ScaleGoal::Asleep) => Ok(group.phase == GroupPhase::Asleep),
        }
    }
}

/// The workloads that sleep and wake together: a member stands for its group.
enum SleepUnit<'a> {
    Function(&'a FunctionHistory),
    Group(&'a GroupOverview),
}

fn function_has_reached(function: &FunctionHistory, goal: ScaleGoal) -> Result<bool> {
    // The state `Attention` does not tell whether the function runs, so its replicas decide.
    let (_, requested, ready, failing) = function.steps.last().copied().unwrap_or_default();

    match (goal, function.state) {
        (ScaleGoal::Asleep, FunctionState::Attention) => Ok(requested == 0),
        (ScaleGoal::Asleep, state) => Ok(state == FunctionState::Asleep),
        (ScaleGoal::Awake, FunctionState::Attention) if ready == 0 && failing > 0 => {
            bail!(printable(&format!(
                "{}: {}",
                function.name, function.reason
            )))
        }
        (ScaleGoal::Awake, FunctionState::Attention) => Ok(ready > 0),
        (ScaleGoal::Awake, state) => Ok(state == FunctionState::Awake),
    }
}

fn is_group_awake(group: &GroupOverview) -> Result<bool> {
    let mut is_awake = group.phase == GroupPhase::Awake;
    for member in group
        .members
        .iter()
        .filter(|member| member.number_ready == 0)
    {
        // A member may crash while others start.
        if member.failing && group.phase != GroupPhase::Starting {
            bail!(printable(&format!("{}: {}", member.name, member.reason)));
        }
        if member.number_requested > 0 || member.state == FunctionState::Starting {
            is_awake = false;
        }
    }
    Ok(is_awake)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn wake_waits_for_a_slow_member_of_an_awake_group() {
        let mut group: GroupOverview = serde_json::from_value(json!({
            "Name": "shop",
            "Namespace": "staging",
            "Phase": "Awake",
            "State": "Attention",
            "Reason": "Awake. Slow to start: ledger.",
            "Awaited": [],
            "RelayedConnections": 0,
            "Members": [{
                "Name": "ledger",
                "State": "Attention",
                "Reason": "Not ready for 1 min.",
                "NumberReady": 0,
                "NumberRequested": 1,
                "Failing": false,
            }],
        }))
        .unwrap();
        assert!(!is_group_awake(&group).unwrap());

        group.members[0].number_ready = 1;
        assert!(is_group_awake(&group).unwrap());
    }
}
