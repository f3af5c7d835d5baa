//! Runs `why`, `wake` and `sleep` for the users of one namespace, whom the orchestrator has
//! authorized in place of a token.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use serde_json::json;
use slimfaas_api::command::{CommandReply, SubjectCommand, SubjectKind, SubjectVerb};
use slimfaas_model::function::FunctionId;
use slimfaas_model::scaling::group::GroupId;
use slimfaas_orchestrator::CommandHandler;
use slimfaas_platform::drain;
use slimfaas_registry::view::{Function, View};

use super::history;
use super::state::Api;
use super::wake::{self, ScaleRefusal};

impl Api {
    /// Answers the commands that arrive through the orchestrator, until `end`.
    pub fn serve_commands(self: Arc<Self>, mut end: drain::Watch) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            tokio::select! {
                biased;
                () = end.signaled() => {}
                never = self.orchestrator.serve_commands(&*self) => match never {},
            }
        })
    }
}

impl CommandHandler for Api {
    fn answer<'a>(&'a self, namespace: &'a str, command: &'a str) -> BoxFuture<'a, String> {
        Box::pin(async move {
            let reply = match serde_json::from_str(command) {
                Ok(command) => run(self, namespace, &command)
                    .await
                    .unwrap_or_else(|refusal| CommandReply::Failed(refusal.to_string())),
                Err(_) => CommandReply::Failed(
                    "unknown command; use the version of slimfaas that the gateways run".to_owned(),
                ),
            };
            json!(reply).to_string()
        })
    }
}

async fn run(
    api: &Api,
    namespace: &str,
    command: &SubjectCommand,
) -> Result<CommandReply, ScaleRefusal> {
    let members = members_in(&api.registry.view(), namespace, command);
    let Some(first) = members.first() else {
        return Ok(CommandReply::NotFound);
    };

    let body = match command.verb {
        SubjectVerb::Why => return Ok(explain(api, first, command.kind)),
        SubjectVerb::Wake => json!(wake::wake_members(api, &members, None).await?),
        SubjectVerb::Hold(secs) => {
            json!(wake::wake_members(api, &members, Some(Duration::from_secs(secs))).await?)
        }
        SubjectVerb::Sleep => json!(wake::request_sleep(api, &members).await?),
    };
    Ok(CommandReply::Done(body))
}

fn explain(api: &Api, function: &Function, kind: SubjectKind) -> CommandReply {
    let members = api.registry.view().with_group(&function.id);
    match (kind, api.history.explain_group(&members)) {
        (SubjectKind::Function, group) => {
            CommandReply::Done(json!(history::describe(api, function, group)))
        }
        (SubjectKind::Group, Some(group)) => CommandReply::Done(json!(group)),
        (SubjectKind::Group, None) => CommandReply::NotFound,
    }
}

/// Returns the workloads that sleep and wake with the subject, starting with a named function. No
/// name leads out of `namespace`.
fn members_in(view: &View, namespace: &str, command: &SubjectCommand) -> Vec<Arc<Function>> {
    let suffix = format!(".{namespace}");
    let name = command.name.strip_suffix(&suffix).unwrap_or(&command.name);

    match command.kind {
        SubjectKind::Function => {
            let id = FunctionId::new(namespace, name);
            let mut members = view.with_group(&id);
            members.sort_by_key(|member| member.id != id);
            members
        }
        SubjectKind::Group => {
            let id = GroupId {
                namespace: namespace.into(),
                name: name.into(),
            };
            view.groups().remove(&id).unwrap_or_default()
        }
    }
}
