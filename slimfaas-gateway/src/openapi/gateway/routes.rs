//! The operations of the gateway's own API. A test of `api::router` fails if a route is missing
//! here, and the suite `loopback` compares real responses with them.

use serde_json::{Value, json};
use slimfaas_api::calls::CallStatus;
use slimfaas_api::dead_letters::{
    CursorPage, DeadLetterConflict, DeadLetterMessage, DeadLetterSummary, RequeueReceipt,
};
use slimfaas_api::group::{GroupOverview, SleepAccepted};
use slimfaas_api::history::FunctionHistory;
use slimfaas_api::jobs::{CreatedId, JobStatus, RunRow, ScheduleRow};
use slimfaas_api::queue::{
    ChangedCount, DeadLetterPage, FoundRequest, QueueClientStatus, QueueStatus, QueuedRequestStatus,
};
use slimfaas_api::status::FunctionStatus;
use slimfaas_api::store::StoreStatus;
use slimfaas_model::job::{RunRequest, ScheduleRequest};

use super::operation::SharedRejection::{
    self, BadRequest, Forbidden, NotFound, StorageFull, TooManyRequests, Unavailable,
};
use super::operation::{
    ApiResponse, ApiSection, Operation, Permission, boolean, header, path, query, required, string,
};
use super::submission::{OPTIONS, idempotency_key, idempotency_ttl, stored, with_replay_flag};

/// The rejections of a probe, which is answered even by an overloaded gateway.
const PROBE: &[SharedRejection] = &[BadRequest, Forbidden];
/// The rejections of a route that exists for every caller.
const ANY: &[SharedRejection] = &[BadRequest, Forbidden, Unavailable];
/// The rejections of a route that names a resource, or is hidden from some callers.
const LOOKUP: &[SharedRejection] = &[BadRequest, Forbidden, NotFound, Unavailable];
/// The rejections of a route that reads the store.
const READ: &[SharedRejection] = &[BadRequest, Forbidden, NotFound, Unavailable, StorageFull];
/// The rejections of a route that changes the store.
const CHANGE: &[SharedRejection] = &[
    BadRequest,
    Forbidden,
    NotFound,
    TooManyRequests,
    Unavailable,
    StorageFull,
];

pub(super) fn all() -> Vec<ApiSection> {
    vec![
        status(),
        scaling(),
        queued_calls(),
        queues(),
        clients(),
        dead_letters(),
        dead_letter_summaries(),
        dead_letter_messages(),
        calls(),
        runs(),
        schedules(),
        gateway(),
    ]
}

fn status() -> ApiSection {
    let tail = json!({"type": "integer", "minimum": 0, "maximum": u32::MAX, "default": 1000});

    let operations = vec![
        Operation::new(
            "GET /status-functions",
            "listFunctions",
            "List the functions",
        )
        .permission(Permission::Status)
        .rejections(ANY)
        .response(
            200,
            ApiResponse::json::<Vec<FunctionStatus>>("The functions."),
        ),
        Operation::new(
            "GET /status-function/{name}",
            "getFunction",
            "Read the replicas and problems of a function",
        )
        .permission(Permission::Status)
        .parameter(function_name())
        .rejections(LOOKUP)
        .response(200, ApiResponse::json::<FunctionStatus>("The status.")),
        Operation::new(
            "GET /status-function/{name}/history",
            "getHistory",
            "Explain the state of a function",
        )
        .permission(Permission::Internal)
        .parameter(function_name())
        .rejections(LOOKUP)
        .response(
            200,
            ApiResponse::json::<FunctionHistory>("The state and past events."),
        ),
        Operation::new(
            "GET /status-function/{name}/logs",
            "getFunctionLogs",
            "Read the output of a replica",
        )
        .permission(Permission::Administrator)
        .parameter(function_name())
        .parameter(query("pod", "The pod to read.", string()))
        .parameter(query("container", "The container to read.", string()))
        .parameter(query(
            "previous",
            "Reads the output before the last restart.",
            boolean(),
        ))
        .parameter(follow())
        .parameter(query("tail", "Number of past lines.", tail))
        .rejections(LOOKUP)
        .response(200, ApiResponse::text("The output."))
        .response(
            400,
            ApiResponse::problem("The request is invalid, or the function is asleep."),
        ),
        Operation::new(
            "GET /status-group/{name}",
            "getGroup",
            "Explain the state of a group",
        )
        .permission(Permission::Viewer)
        .parameter(group_name())
        .rejections(LOOKUP)
        .response(
            200,
            ApiResponse::json::<GroupOverview>("The group and its members."),
        ),
    ];

    ApiSection {
        tag: "status",
        description: "The state and logs of functions and groups",
        operations,
    }
}

fn scaling() -> ApiSection {
    let operations = vec![
        wake_all("POST /wake-functions", "wakeFunctions"),
        wake_all("GET /wake-functions", "wakeFunctionsByGet"),
        wake(
            "POST /wake-function/{name}",
            "wakeFunction",
            "Start a function",
        )
        .permission(Permission::Status)
        .parameter(function_name()),
        wake(
            "GET /wake-function/{name}",
            "wakeFunctionByGet",
            "Start a function",
        )
        .permission(Permission::Status)
        .parameter(function_name()),
        wake("POST /wake-group/{name}", "wakeGroup", "Start a group")
            .permission(Permission::Administrator)
            .parameter(group_name()),
        sleep(
            "POST /sleep-function/{name}",
            "sleepFunction",
            "Stop a function as soon as it is unused",
        )
        .parameter(function_name()),
        sleep(
            "POST /sleep-group/{name}",
            "sleepGroup",
            "Stop a group as soon as it is unused",
        )
        .parameter(group_name()),
    ];

    ApiSection {
        tag: "scaling",
        description: "Waking functions and groups, and putting them to sleep",
        operations,
    }
}

fn wake_all(route: &'static str, id: &'static str) -> Operation {
    Operation::new(route, id, "Start all functions")
        .permission(Permission::Status)
        .rejections(ANY)
        .response(204, ApiResponse::empty("The functions are starting."))
}

fn wake(route: &'static str, id: &'static str, summary: &'static str) -> Operation {
    Operation::new(route, id, summary)
        .rejections(LOOKUP)
        .response(204, ApiResponse::empty("The replicas are starting."))
        .response(
            409,
            ApiResponse::problem(
                "A pause or its owner keeps it stopped. Only administrators get this.",
            ),
        )
}

fn sleep(route: &'static str, id: &'static str, summary: &'static str) -> Operation {
    Operation::new(route, id, summary)
        .permission(Permission::Administrator)
        .rejections(LOOKUP)
        .response(
            202,
            ApiResponse::json::<SleepAccepted>("The request is accepted."),
        )
        .response(
            409,
            ApiResponse::problem("A pause or a setting keeps it up."),
        )
}

fn queued_calls() -> ApiSection {
    let function_path = "The path that the function receives. Do not percent-encode its slashes.";
    let forbidden = "`SlimFaas/ExternalOptions` does not allow a header, or the request has an \
                     untrusted `Origin` or an unknown `Host`.";

    let mut operation = Operation::new(
        "POST /async-function/{name}/{path}",
        "queueCall",
        "Queue a call of a function",
    )
    .permission(Permission::Caller)
    .parameter(function_name())
    .parameter(path("path", function_path))
    .body::<Value>()
    .rejections(CHANGE)
    .response(202, stored())
    .response(403, ApiResponse::problem(forbidden))
    .default_response(ApiResponse::problem("Another rejection by the gateway."));

    for (_component, describe) in OPTIONS {
        operation = operation.parameter(describe());
    }

    ApiSection {
        tag: "queued-calls",
        description: "Calls that are stored, and delivered with retries. Other methods, queries \
                      and content types work too, and so does an empty body",
        operations: vec![operation],
    }
}

fn queues() -> ApiSection {
    let operations = vec![
        on_queue(
            "GET /async-functions/{name}/queue",
            "getQueue",
            "Count the requests of a queue",
        )
        .rejections(READ)
        .response(200, ApiResponse::json::<QueueStatus>("The queue.")),
        on_queue(
            "DELETE /async-functions/{name}/queue",
            "purgeQueue",
            "Delete the requests that wait for a slot, a start time or an ordering key",
        )
        .rejections(CHANGE)
        .response(
            200,
            ApiResponse::json::<ChangedCount>("The number of changes."),
        ),
        on_queue(
            "POST /async-functions/{name}/pause",
            "pauseQueue",
            "Stop the deliveries",
        )
        .rejections(CHANGE)
        .response(204, ApiResponse::empty("The queue is paused.")),
        on_queue(
            "POST /async-functions/{name}/resume",
            "resumeQueue",
            "Resume the deliveries",
        )
        .rejections(CHANGE)
        .response(204, ApiResponse::empty("The queue is resumed.")),
        on_queue(
            "GET /async-functions/{name}/deferred",
            "listDeferredRequests",
            "List the requests that wait for a start time or an ordering key",
        )
        .rejections(READ)
        .response(
            200,
            ApiResponse::json::<Vec<QueuedRequestStatus>>("The first 100."),
        ),
        on_queue(
            "GET /async-functions/{name}/elements/{id}",
            "getRequest",
            "Read the state of a request",
        )
        .parameter(request_id())
        .rejections(READ)
        .response(
            200,
            ApiResponse::json::<QueuedRequestStatus>("The request."),
        ),
        on_queue(
            "DELETE /async-functions/{name}/elements/{id}",
            "cancelRequest",
            "Cancel a request",
        )
        .parameter(request_id())
        .rejections(CHANGE)
        .response(204, ApiResponse::empty("The request is cancelled.")),
        Operation::new(
            "GET /async-functions/-/elements/{id}",
            "findRequest",
            "Find a request in all queues, and among the last 4,096 that have succeeded",
        )
        .permission(Permission::Administrator)
        .parameter(request_id())
        .rejections(READ)
        .response(200, ApiResponse::json::<FoundRequest>("The request.")),
    ];

    ApiSection {
        tag: "queues",
        description: "The queued requests of a function",
        operations,
    }
}

fn clients() -> ApiSection {
    let operations = vec![
        on_queue(
            "GET /async-functions/{name}/clients",
            "listClients",
            "List the clients that hold most of a queue",
        )
        .rejections(READ)
        .response(
            200,
            ApiResponse::json::<Vec<QueueClientStatus>>("The largest 100."),
        ),
        on_queue(
            "DELETE /async-functions/{name}/clients",
            "purgeClients",
            "Delete all requests, dead letters, results and idempotency keys",
        )
        .rejections(CHANGE)
        .response(
            200,
            ApiResponse::json::<ChangedCount>("The number of changes."),
        ),
        on_queue(
            "DELETE /async-functions/{name}/clients/{client}",
            "purgeClient",
            "Delete everything that one client holds",
        )
        .parameter(path("client", "An address, or a `Client` of the list."))
        .rejections(CHANGE)
        .response(
            200,
            ApiResponse::json::<ChangedCount>("The number of changes."),
        ),
    ];

    ApiSection {
        tag: "clients",
        description: "The shares that clients hold of a queue",
        operations,
    }
}

fn dead_letters() -> ApiSection {
    let cursor = json!({"type": "integer", "minimum": 0});

    let operations = vec![
        on_queue(
            "GET /async-functions/{name}/dead-letters",
            "listDeadLetters",
            "List the dead letters",
        )
        .parameter(query("after", "The `Next` of the previous page.", cursor))
        .rejections(READ)
        .response(200, ApiResponse::json::<DeadLetterPage>("One page.")),
        on_queue(
            "DELETE /async-functions/{name}/dead-letters",
            "deleteDeadLetters",
            "Delete all dead letters",
        )
        .rejections(CHANGE)
        .response(
            200,
            ApiResponse::json::<ChangedCount>("The number of changes."),
        ),
        on_queue(
            "POST /async-functions/{name}/dead-letters/replay",
            "replayDeadLetters",
            "Queue all dead letters again",
        )
        .rejections(CHANGE)
        .response(
            200,
            ApiResponse::json::<ChangedCount>("The number of changes."),
        ),
        on_queue(
            "GET /async-functions/{name}/dead-letters/{id}",
            "getDeadLetter",
            "Read a dead letter with its HTTP message",
        )
        .parameter(request_id())
        .rejections(READ)
        .response(
            200,
            ApiResponse::json::<QueuedRequestStatus>("The dead letter."),
        ),
        on_queue(
            "DELETE /async-functions/{name}/dead-letters/{id}",
            "deleteDeadLetter",
            "Delete a dead letter",
        )
        .parameter(request_id())
        .rejections(CHANGE)
        .response(204, ApiResponse::empty("The dead letter is deleted.")),
        on_queue(
            "POST /async-functions/{name}/dead-letters/{id}/replay",
            "replayDeadLetter",
            "Queue a dead letter again",
        )
        .parameter(request_id())
        .rejections(CHANGE)
        .response(204, ApiResponse::empty("The request is queued.")),
    ];

    ApiSection {
        tag: "dead-letters",
        description: "The queued requests that have failed for good",
        operations,
    }
}

fn dead_letter_summaries() -> ApiSection {
    let operations = vec![
        Operation::new(
            "GET /data/dead-letters",
            "listDeadLetterSummaries",
            "Count the dead letters of each function",
        )
        .permission(Permission::Internal)
        .parameter(query(
            "prefix",
            "The start of the functions' names.",
            string(),
        ))
        .parameter(next_cursor())
        .parameter(page_size())
        .rejections(READ)
        .response(
            200,
            ApiResponse::json::<CursorPage<DeadLetterSummary>>("One page."),
        ),
        Operation::new(
            "GET /data/dead-letters/-/metrics",
            "getDeadLetterMetrics",
            "Read the metrics of dead letters",
        )
        .permission(Permission::Internal)
        .rejections(READ)
        .response(200, ApiResponse::text("Prometheus' text format.")),
        on_queue(
            "GET /data/dead-letters/{name}",
            "getDeadLetterSummary",
            "Count the dead letters of a function",
        )
        .rejections(READ)
        .response(200, ApiResponse::json::<DeadLetterSummary>("The summary.")),
    ];

    ApiSection {
        tag: "dead-letter-summaries",
        description: "Counts of dead letters, in the format of SlimFaas (.NET)",
        operations,
    }
}

fn dead_letter_messages() -> ApiSection {
    let operations = vec![
        on_queue(
            "GET /data/dead-letters/{name}/messages",
            "listMessages",
            "List the dead letters",
        )
        .parameter(query("reason", "Selects a `FailureReason`.", string()))
        .parameter(query(
            "httpStatus",
            "Selects a `LastHttpStatus`.",
            json!({"type": "integer"}),
        ))
        .parameter(next_cursor())
        .parameter(page_size())
        .rejections(READ)
        .response(
            200,
            ApiResponse::json::<CursorPage<DeadLetterMessage>>("One page."),
        ),
        on_queue(
            "GET /data/dead-letters/{name}/messages/{id}",
            "getMessage",
            "Read a dead letter with its headers",
        )
        .parameter(request_id())
        .rejections(READ)
        .response(
            200,
            ApiResponse::json::<DeadLetterMessage>("The dead letter."),
        ),
        on_queue(
            "DELETE /data/dead-letters/{name}/messages/{id}",
            "deleteMessage",
            "Delete a dead letter",
        )
        .parameter(request_id())
        .rejections(CHANGE)
        .response(204, ApiResponse::empty("The dead letter is deleted.")),
        on_queue(
            "GET /data/dead-letters/{name}/messages/{id}/body",
            "getMessageBody",
            "Download the body of a dead letter",
        )
        .parameter(request_id())
        .rejections(READ)
        .response(
            200,
            ApiResponse::empty("The body.").bytes("application/octet-stream"),
        )
        .response(
            409,
            ApiResponse::json::<DeadLetterConflict>("The body is lost, or is a call's result."),
        ),
        on_queue(
            "POST /data/dead-letters/{name}/messages/{id}/requeue",
            "requeueMessage",
            "Queue a dead letter again",
        )
        .parameter(request_id())
        .rejections(CHANGE)
        .response(
            202,
            ApiResponse::json::<RequeueReceipt>("The request is queued."),
        )
        .response(
            409,
            ApiResponse::json::<DeadLetterConflict>("The function no longer exists."),
        ),
    ];

    ApiSection {
        tag: "dead-letter-messages",
        description: "Dead letters in the format of SlimFaas (.NET)",
        operations,
    }
}

fn on_queue(route: &'static str, id: &'static str, summary: &'static str) -> Operation {
    let name = "The function, as `name` or `name.namespace`. `name~callbacks` is the queue of its \
                result callbacks.";
    Operation::new(route, id, summary)
        .permission(Permission::Internal)
        .parameter(path("name", name))
}

/// Returns the routes of a durable call, which the document of the functions has too.
pub(crate) fn calls() -> ApiSection {
    let no_result = ApiResponse::problem("No response was kept, or the function sent this status.")
        .bytes("*/*");
    let result = with_call_state(ApiResponse::empty(
        "The status, content type, location and body that the function sent. A response without \
         `SlimFaas-Call-State` is a rejection by the gateway.",
    ))
    .bytes("*/*");
    let not_found = ApiResponse::empty(
        "The call is unknown, has expired or is hidden. With `SlimFaas-Call-State`, the function \
         sent this status, and the response has its body.",
    );

    let operations = vec![
        on_call(
            "GET /async-calls/{call}",
            "getCall",
            "Read the status of a call",
        )
        .parameter(prefer_wait())
        .rejections(READ)
        .response(200, call_status("The status.")),
        on_call("DELETE /async-calls/{call}", "cancelCall", "Cancel a call")
            .rejections(CHANGE)
            .response(200, call_status("The call is cancelled."))
            .response(409, call_status("The call had already ended.")),
        on_call(
            "GET /async-calls/{call}/result",
            "getCallResult",
            "Read the function's response",
        )
        .parameter(prefer_wait())
        .response(202, call_status("The call has not ended."))
        .response(404, not_found)
        .response(410, no_result)
        .default_response(result),
    ];

    ApiSection {
        tag: "async-calls",
        description: "Status and results of asynchronous calls",
        operations,
    }
}

fn on_call(route: &'static str, id: &'static str, summary: &'static str) -> Operation {
    Operation::new(route, id, summary)
        .permission(Permission::CallSecret)
        .parameter(path(
            "call",
            "The last segment of the `Location` in the 202 of `/async-function/{name}/...`. Only \
             a function with the annotation `SlimFaas/ResultTtlSeconds` keeps results.",
        ))
}

fn call_status(description: &'static str) -> ApiResponse {
    with_call_state(ApiResponse::json::<CallStatus>(description))
}

fn with_call_state(response: ApiResponse) -> ApiResponse {
    response.header("SlimFaas-Call-State", "The `State` of the call.", string())
}

fn runs() -> ApiSection {
    let operations = vec![
        Operation::new(
            "GET /jobs/status",
            "listJobs",
            "List the jobs; also at /status-jobs",
        )
        .permission(Permission::Status)
        .rejections(ANY)
        .rejections(&[StorageFull])
        .response(200, ApiResponse::json::<Vec<JobStatus>>("The jobs.")),
        on_job("GET /job/{name}", "listRuns", "List the runs of a job")
            .permission(Permission::Status)
            .rejections(READ)
            .response(200, ApiResponse::json::<Vec<RunRow>>("The runs.")),
        submission("POST /job/{name}", "createRun", "Queue a run")
            .body::<RunRequest>()
            .response(202, created("The run is stored.")),
        deletion_by_client(
            "DELETE /job/{name}",
            "deleteRunsOfClient",
            "Delete the unfinished runs of one client",
        ),
        on_job(
            "DELETE /job/{name}/{id}",
            "deleteRun",
            "Stop and delete a run",
        )
        .parameter(path("id", "The `Id` of the run."))
        .rejections(CHANGE)
        .response(200, ApiResponse::empty("The run is being deleted."))
        .response(403, of_another_client()),
        on_job(
            "GET /job/{name}/{id}/logs",
            "getRunLogs",
            "Read the output of a run",
        )
        .parameter(path("id", "The `Id` of the run."))
        .parameter(follow())
        .rejections(READ)
        .response(
            200,
            ApiResponse::text("The output; empty while the run is queued."),
        ),
    ];

    ApiSection {
        tag: "jobs",
        description: "Jobs and their runs",
        operations,
    }
}

fn schedules() -> ApiSection {
    let operations = vec![
        on_job(
            "GET /job-schedules/{name}",
            "listSchedules",
            "List the schedules of a job",
        )
        .rejections(READ)
        .response(200, ApiResponse::json::<Vec<ScheduleRow>>("The schedules.")),
        submission(
            "POST /job-schedules/{name}",
            "createSchedule",
            "Create a schedule",
        )
        .body::<ScheduleRequest>()
        .response(201, created("The schedule is stored.")),
        deletion_by_client(
            "DELETE /job-schedules/{name}",
            "deleteSchedulesOfClient",
            "Delete the schedules of one client",
        ),
        on_job(
            "DELETE /job-schedules/{name}/{id}",
            "deleteSchedule",
            "Delete a schedule",
        )
        .parameter(path("id", "The `Id` of the schedule."))
        .rejections(CHANGE)
        .response(204, ApiResponse::empty("The schedule is deleted."))
        .response(403, of_another_client()),
    ];

    ApiSection {
        tag: "schedules",
        description: "The schedules of a job that are created over HTTP",
        operations,
    }
}

fn on_job(route: &'static str, id: &'static str, summary: &'static str) -> Operation {
    Operation::new(route, id, summary)
        .permission(Permission::Job)
        .parameter(path("name", "The job, as `name` or `name.namespace`."))
}

fn submission(route: &'static str, id: &'static str, summary: &'static str) -> Operation {
    on_job(route, id, summary)
        .parameter(idempotency_key())
        .parameter(idempotency_ttl())
        .rejections(CHANGE)
        .response(408, ApiResponse::problem("The body arrives too slowly."))
        .response(413, ApiResponse::problem("The body is too large."))
        .response(
            422,
            ApiResponse::problem("The idempotency key belongs to another request."),
        )
}

fn created(description: &'static str) -> ApiResponse {
    let response = ApiResponse::json::<CreatedId>(description).header(
        "SlimFaas-Ignored-Fields",
        "The unknown fields of the body.",
        string(),
    );
    with_replay_flag(response)
}

fn deletion_by_client(route: &'static str, id: &'static str, summary: &'static str) -> Operation {
    let client = required(query("client", "A `Client` of the list.", string()));
    on_job(route, id, summary)
        .permission(Permission::Administrator)
        .parameter(client)
        .rejections(CHANGE)
        .response(
            200,
            ApiResponse::json::<ChangedCount>("The number of changes."),
        )
        .response(405, ApiResponse::problem("The query names no client."))
}

fn of_another_client() -> ApiResponse {
    ApiResponse::problem("Another client has created it, or the `Origin` or `Host` is untrusted.")
}

fn gateway() -> ApiSection {
    let operations = vec![
        Operation::new("GET /health", "getHealth", "Check that the gateway runs")
            .rejections(PROBE)
            .response(200, ApiResponse::text("The process answers.")),
        Operation::new(
            "GET /ready",
            "getReadiness",
            "Check that the gateway is ready",
        )
        .rejections(PROBE)
        .response(200, ApiResponse::text("The gateway is ready."))
        .response(503, ApiResponse::text("What the gateway waits for.")),
        Operation::new("GET /metrics", "getMetrics", "Read the metrics")
            .permission(Permission::Status)
            .rejections(ANY)
            .response(200, ApiResponse::text("Prometheus' text format."))
            .response(
                401,
                ApiResponse::problem("Private functions are hidden, and the request has no token."),
            ),
        Operation::new(
            "GET /store/status",
            "getStore",
            "List the members of the store",
        )
        .permission(Permission::Administrator)
        .rejections(LOOKUP)
        .response(200, ApiResponse::json::<StoreStatus>("The members.")),
        Operation::new("GET /store/backup", "getBackup", "Download a backup")
            .permission(Permission::Administrator)
            .rejections(LOOKUP)
            .response(
                200,
                ApiResponse::empty("The backup. Check it with `slimfaas store verify`.")
                    .bytes("application/octet-stream"),
            ),
    ];

    ApiSection {
        tag: "gateway",
        description: "Probes, metrics and the store",
        operations,
    }
}

fn function_name() -> Value {
    path("name", "The function, as `name` or `name.namespace`.")
}

fn group_name() -> Value {
    path("name", "The group, as `name` or `name.namespace`.")
}

fn request_id() -> Value {
    path("id", "The `SlimFaas-Element-Id` of the request.")
}

fn follow() -> Value {
    query("follow", "Keeps sending new output.", boolean())
}

fn next_cursor() -> Value {
    query("after", "The `NextCursor` of the previous page.", string())
}

fn page_size() -> Value {
    let schema = json!({"type": "integer", "minimum": 1, "maximum": 500});
    query("limit", "Maximum number of items.", schema)
}

fn prefer_wait() -> Value {
    header(
        "Prefer",
        "`wait=N` waits up to N seconds for the end of the call.",
        string(),
    )
}
